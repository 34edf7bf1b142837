"""Size and time limits.

docs/reference/limits.md is generated from the field comments, which have the form `unit:
description`.
"""

from dataclasses import dataclass
from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB


@dataclass(frozen=True, slots=True)
class Limits:
    """Size limits and tuning parameters of a broker."""

    # Messages

    #: bytes: Size of a body. Bodies are held in memory, so keep larger data in files.
    body_bytes: int = 16 * MIB
    #: headers: Headers per message. They are copied for every delivery.
    headers_count: int = 64
    #: bytes: Name and value of one header in UTF-8, as in common HTTP servers.
    header_bytes: int = 8 * KIB
    #: bytes: All headers of one message.
    headers_bytes: int = 64 * KIB
    #: bytes: Queue, group and header names in UTF-8. Some protocols use a one-byte length.
    name_bytes: int = 255
    #: bytes: Dedup and ordering keys in UTF-8. They are also stored in an index.
    key_bytes: int = 255
    #: level: Highest priority; the lowest is 0. Each level has its own in-memory index.
    priority_max: int = 9
    #: attempts: Largest finite `max_attempts`. Some protocols send it in one byte.
    attempts_max: int = 255
    #: seconds: Longest delay or time to live. A larger value usually has the wrong unit.
    delay_max_s: float = 365 * 24 * 3600.0

    # Batches

    #: messages: One `put_many`, `get_many` or batch settlement, which is one transaction.
    batch_messages: int = 10_000
    #: bytes: All bodies of one batch. This keeps a transaction well below the WAL limit.
    batch_bytes: int = 64 * MIB

    # Leases and attempts

    #: seconds: Shortest lease. A shorter one could expire before the ack is written.
    lease_min_s: float = 0.1
    #: seconds: Longest lease. This bounds how long a lost consumer can block a message.
    lease_max_s: float = 12 * 3600.0
    #: seconds: Default lease. Leases are renewed while the worker is alive.
    lease_default_s: float = 30.0
    #: crashes: Worker or host crashes during one message before it is dead-lettered.
    max_crashes: int = 3
    #: bytes: One stored error, including its traceback. Longer errors are truncated.
    error_bytes: int = 4 * KIB
    #: rows: Most recent attempts that are kept with a dead letter.
    attempts_kept: int = 100
    #: seconds: Default period in which a repeated dedup key is treated as a duplicate.
    dedup_window_s: float = 600.0

    # Spark sink batches, which are staged and then published in one transaction

    #: bytes: One Spark sink batch. Publishing this much blocks other writes for seconds.
    publish_bytes: int = 256 * MIB
    #: bytes: All staged Spark data, so that failed writers cannot fill the disk.
    stage_bytes: int = 1024 * MIB
    #: seconds: Age at which unpublished staged data is deleted.
    stage_kept_s: float = 24 * 3600.0

    # Disk

    #: bytes: Free space below which puts are rejected, leaving space for acks and checkpoints.
    disk_watermark_bytes: int = 64 * MIB
    #: bytes: Reserved space that is released on a full disk so that acks can commit.
    ballast_bytes: int = 4 * MIB
    #: bytes: WAL size at which embedq closes its readers and logs what blocks the checkpoint.
    wal_limit_bytes: int = 256 * MIB
    #: pages: Pages written between checkpoints. A larger value gives fewer, longer pauses.
    checkpoint_pages: int = 400
    #: seconds: Time to wait for another program's database lock before `StoreBusy`.
    busy_timeout_s: float = 5.0

    # Group commit and the ready index

    #: operations: Operations per group commit. A larger group only adds latency.
    group_max_ops: int = 512
    #: bytes: Body bytes per group commit, which bounds its duration.
    group_max_bytes: int = 4 * MIB
    #: rows: Rows loaded into the ready index per read transaction.
    load_chunk: int = 2_000
    #: messages: Ready index entries kept in memory per group and priority.
    head_max: int = 20_000

    # Workflows

    #: jobs: Children of one `gather`, which are stored in one transaction.
    gather_children: int = 100_000
    #: bytes: The JSON value of one signal.
    signal_bytes: int = 1 * MIB


LIMITS: Final = Limits()
