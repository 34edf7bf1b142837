"""The application API: Broker, Queue and the other classes that a program uses.

Modules by subject:

- Public classes: `broker`, `queue`, `group`, `quota`, `streams`, `worker_info`.
- Options: `options`, `spark_options`.
- Start, stop and waiting for queues: `running`.
- Producing messages: `batches`, `named_calls`, `body_check`, `transactions`.
- Background services: `listeners`, `folder_watch`.
- Backups and copies: `backup`, `database_copy`.
- Notebooks and uWSGI: `redefinition`, `uwsgi`.
"""
