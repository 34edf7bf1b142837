"""The application API: Broker and Queue, their settings, and the host and client roles.

Modules by subject:

- Public classes: `broker`, `queue`, `group`, `quota`, `streams`, `worker_info`.
- Settings and options: `settings`, `options`, `spark_options`.
- Opening a database: `backend`, `runtime`, `roles`, `host`, `client`.
- Failover: `failover`, `host_preference`.
- Sidecars: `sidecar`, `sidecar_launcher`, `worker_sidecar`.
- Start and stop: `lifecycle`, `standby`, `lifespan`, `backlog`, `process_exit`, `failed_exit`,
  `kept_leases`.
- Waiting for queues and burst mode: `join`, `burst`.
- Producing messages: `batches`, `named_calls`, `body_check`, `outbox`.
- Background services: `listeners`, `folder_watch`, `process_reporter`.
- Backups and copies: `backup`, `database_copy`.
- Notebooks, uWSGI and Django's tests: `redefinition`, `uwsgi`, `django_tests`, `django_test_run`.
"""
