"""Message storage in SQLite or PostgreSQL: the stores, group commit, locking and recovery tools.

Modules by subject:

- The base class and its state: `store`, `catalogue`, `epochs`.
- The stores: `sqlite`, `postgres`, `memory`, `retained_memory`.
- Group commit: `writer`, `reentry`.
- Operations and queries: `ops`, `read`, `statements`, `dialect`, `fanout`.
- Workflows: `workflow_tracker`, `descendants`.
- The schema and stored values: `schema`, `format2`, `rows`, `staged`, `tail`, `job_state_keys`.
- Connections: `database`, `connection`, `inherited`.
- Files and locks: `disk`, `ownership`, `vacancy`.
- Backup, copy, import and export: `backup`, `copy`, `tables`.
- Verification and repair: `verify`, `inspect`, `salvage`, `fileformat`.
"""

from embedq.telemetry.log_records import install_record_defaults as _install_record_defaults

_install_record_defaults()
