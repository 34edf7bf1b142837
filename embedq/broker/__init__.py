"""The queue engine: decides which consumer receives which message, and when.

`host.open_engine` returns an `engine.Engine`. Each change is a writer task with three methods that
run under the writer lock: `prepare` returns the storage operations, `apply` updates memory after
the commit, and `undo` reverts `prepare` if the commit fails. An asynchronous exception such as
KeyboardInterrupt can interrupt any of them; memory is then rebuilt from the store.

Terms used throughout the package:

- A *plain* message has no headers or options. A *fresh* message has not been delivered yet.
- A *suspect* is a message that was being handled when its worker or host process died.
- A group's *floor* is a seq at or below which the group has no unsettled messages.
- P1 to P10 are the delivery guarantees in docs/guarantees.md.

Modules by subject:

- The engine and its state: `host`, `engine`, `core`, `state`, `batching`.
- Interfaces for hosts and clients: `backend`, `admin`, `aio`, `async_variant`.
- Queues and groups: `registry`, `queue_defaults`, `deletion`, `group_starts`, `group_removal`,
  `offsets`.
- Puts: `put`, `multi_put`, `encoding`, `debounce`, `staging`, `outbox`.
- Calls that a client resends: `idempotence`, `call_records`.
- Delivery order: `ready`, `refill`, `scan_starts`, `successors`, `limits`.
- Claims and leases: `claim`, `single`, `large_bodies`, `leases`, `prefetched`, `recalls`.
- Settlement: `delivery`, `dispositions`, `settle`, `acks`.
- Retries and dead letters: `retries`, `attempt_limits`, `declared_limits`, `dead_letters`,
  `imported`.
- Recovery after a crash: `lease_recovery`, `interruptions`, `crash_reports`.
- Maintenance and removal of messages: `maintenance`, `expiry`, `purge`, `gaps`.
- Waiting: `join`, `idle`, `stalls`, `exit_waits`, `store_waits`.
- Jobs, schedules and supervised streams: `jobs`, `streams`.
- Statistics and logs: `monitoring`, `failure_log`.
- Redaction of secrets: `redaction`, `redaction_rules`, `redactor`.
"""
