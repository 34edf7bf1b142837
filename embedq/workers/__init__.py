"""Run consumers on threads, on an asyncio event loop or in worker processes.

`options` validates a consumer, `manager` starts a pool for it, and `runner` calls its handler.

Modules by subject:

- Declaring a consumer: `option_types`, `options`, `signature`, `spec`, `registry`, `groups`.
- Start and stop: `manager`, `shutdown`, `services`, `supervision`.
- Pools: `thread_pool`, `task_pool`, `process_pool`.
- Claiming messages: `claims`, `shared_claims`, `prefetch`, `permit_window`, `linger`,
  `limit_keys`.
- Calling a handler: `runner`, `invocation`, `batches`, `outcomes`, `timeout_monitor`,
  `timed_out_calls`, `debugger`, `cancellation_watch`, `exit_refusals`.
- Supervising worker processes: `worker_handle`, `worker_status`, `open_files`.
- Inside a worker process: `worker_process`, `worker_context`, `worker_loop`, `replacement`.
- Importing the application in a worker process: `origin`, `main_module`, `hook_loading`.
- Hooks: `hooks`, `hook_loops`, `interrupts`.
- Logs and metrics: `attempt_log`, `console_log`, `running_job`, `metrics_reporter`.
- Django and Sentry: `django_databases`, `django_urls`, `sentry_scopes`.
- Watching files: `file_watcher`, `reload`.
"""

from embedq.support.log_records import install_record_defaults as _install_record_defaults

_install_record_defaults()
