"""Background jobs: function calls with results, schedules and resumable steps.

This package runs in the application's processes. `embedq.broker.jobs` is the host's side.

Modules by subject:

- What applications use: `registry`, `handle`, `status`, `named`, `context`.
- Declaring jobs: `declaring`, `schedules`, `failure_handlers`, `queues`, `interfaces`.
- Enqueueing calls: `producer`, `call_batch`, `batches`.
- Running a call: `running`, `workflows`, `logs`.
- Stored arguments, results and errors: `encoding`, `step_errors`.
- Finding and watching jobs: `inspection`, `watch_timeout`.
"""
