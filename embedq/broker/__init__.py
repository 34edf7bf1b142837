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
- Interfaces for hosts and clients: `backend`, `admin`, `producer_admin`, `aio`, `async_variant`.
- The life of a message, in order: `queues`, `puts`, `limits`, `claims`, `dispositions`,
  `settlement`, `dead_letters`, `maintenance`.
- Crashes and resent calls: `recovery`.
- Joins and stalls: `waiting`.
- Jobs, schedules and supervised streams: `jobs`, `streams`.
- Statistics, logs and the secrets in them: `monitoring`, `redaction`.
"""
