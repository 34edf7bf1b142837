"""Size and time limits.

docs/reference/limits.md is generated from the field comments, which have the form `unit:
description`.
"""

import math
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from typing import Any, Final, Self

KIB: Final = 1024
MIB: Final = 1024 * KIB
_YEAR_S: Final = 365 * 24 * 3600.0

#: Fields that cannot be changed for a broker.
FIXED: Final = (
    "name_bytes",
    "key_bytes",
    "priority_max",
    "attempts_max",
    "lease_min_s",
    "lease_max_s",
)
#: Fields that can be raised, but not lowered, for a broker.
RAISE_ONLY: Final = ("headers_count", "header_bytes", "headers_bytes", "delay_max_s")
#: The supported range of some fields. Other values are replaced by the nearest bound.
RANGES: Final[dict[str, tuple[float, float]]] = {
    "lease_default_s": (0.1, 12 * 3600.0),
    "max_crashes": (0, 255),
    "error_bytes": (64, MIB),
    "attempts_kept": (1, 10_000),
    "dedup_window_s": (0.0, _YEAR_S),
}


class _RecordsArguments:
    """Records keyword arguments, to tell a default that was passed from one that was omitted."""

    __slots__ = ("_given", "_problems")

    def __new__(cls, *_args: object, **kwargs: object) -> Self:
        self = super().__new__(cls)
        object.__setattr__(self, "_given", frozenset(kwargs))
        return self


@dataclass(frozen=True, slots=True)
class Limits(_RecordsArguments):
    """Size limits and tuning parameters of a broker.

    Some fields are fixed, can only be raised, or have a range. The broker logs a warning for a
    value that it cannot apply.
    """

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
    #: attempts: Largest finite `max_attempts` of a message or queue.
    attempts_max: int = 255
    #: seconds: Longest delay or time to live of a put, nack or `Retry`, up to 100 years.
    delay_max_s: float = _YEAR_S

    # Batches

    #: messages: One `put_many`, `get_many` or batch settlement, which is one transaction.
    batch_messages: int = 10_000
    #: bytes: A batch's bodies, and headers beyond 1 KiB per message. This limits WAL growth.
    batch_bytes: int = 64 * MIB

    # Leases and attempts

    #: seconds: Shortest lease. A shorter one could expire before the ack is written.
    lease_min_s: float = 0.1
    #: seconds: Longest lease. This bounds how long a lost consumer can block a message.
    lease_max_s: float = 12 * 3600.0
    #: seconds: Default `lease` of queues. Leases are renewed while the worker is alive.
    lease_default_s: float = 30.0
    #: crashes: Default `max_crashes` of queues: crashes before a message is dead-lettered.
    max_crashes: int = 3
    #: bytes: One stored error, including its traceback. Longer errors are truncated.
    error_bytes: int = 4 * KIB
    #: rows: Most recent attempts that are kept with a message or a dead letter.
    attempts_kept: int = 100
    #: seconds: Default `dedup_window` of queues, in which a repeated dedup key is a duplicate.
    dedup_window_s: float = 600.0

    # Spark sink batches, which are staged and then published in one transaction

    #: bytes: One Spark sink batch. Publishing this much blocks other writes for seconds.
    publish_bytes: int = 256 * MIB
    #: bytes: All staged Spark data, so that failed writers cannot fill the disk.
    stage_bytes: int = 1024 * MIB
    #: seconds: Age at which unpublished staged data is deleted.
    stage_kept_s: float = 24 * 3600.0

    # Disk

    #: bytes: Free space below which new puts are rejected. Handlers may use 7/8 of it.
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

    def __post_init__(self) -> None:
        problems = []
        for name, (low, high) in RANGES.items():
            value = getattr(self, name)
            is_number = isinstance(value, int | float) and not math.isnan(value)
            used = type(low)(min(max(value, low), high)) if is_number else getattr(LIMITS, name)
            if used != value:
                expected = f"a number from {low} to {high}"
                problems.append(f"Limits.{name} must be {expected}, got {value!r}; using {used}")
            object.__setattr__(self, name, used)
        object.__setattr__(self, "_problems", tuple(problems))


LIMITS: Final = Limits()


def raised_only(limits: Limits) -> Limits:
    """Return `limits` with the default in every field that is fixed or lowered."""
    return limits if limits is LIMITS else _raised_only(limits)


@lru_cache(maxsize=16)
def _raised_only(limits: Limits) -> Limits:
    raised: dict[str, Any] = {
        field.name: getattr(limits, field.name)
        for field in fields(Limits)
        if field.name not in FIXED and _is_at_least_default(limits, field.name)
    }
    raised["delay_max_s"] = min(raised.get("delay_max_s", _YEAR_S), 100 * _YEAR_S)
    return Limits(**raised)


def supported(limits: Limits) -> Limits:
    """Return `limits` without the values that break the rules of `FIXED` and `RAISE_ONLY`."""
    allowed = raised_only(limits)
    corrected = replace(limits, **{name: getattr(allowed, name) for name in FIXED + RAISE_ONLY})
    object.__setattr__(corrected, "_given", getattr(limits, "_given", frozenset()))
    return corrected


def _is_at_least_default(limits: Limits, name: str) -> bool:
    value = getattr(limits, name)
    return isinstance(value, int | float) and value >= getattr(LIMITS, name)


def delay_limit_hint(value: object) -> str:
    """Return the hint for a time or duration that exceeds `delay_max_s`."""
    hint = (
        "to allow more, pass Broker(limits=embedq.limits.Limits(delay_max_s=SECONDS)) in every "
        "process"
    )
    is_number = isinstance(value, int | float)
    return f"check the unit: numbers are seconds; {hint}" if is_number else hint


def unsupported_values(limits: Limits) -> list[str]:
    """Describe the values of `limits` that a broker replaces."""
    problems = list(getattr(limits, "_problems", ()))
    for name in FIXED + RAISE_ONLY:
        value, used = getattr(limits, name), getattr(raised_only(limits), name)
        if value != used:
            rule = "is fixed at" if name in FIXED else "must be at least"
            if name in RAISE_ONLY and _is_at_least_default(limits, name):
                rule = "must be at most"
            problems.append(f"Limits.{name} {rule} {used}, got {value!r}")
    return problems


def queue_defaults_of(limits: Limits) -> dict[str, int]:
    """Return the `QueuePolicy` fields for which `limits` sets a default."""
    given = getattr(limits, "_given", ())  # msgspec decodes a sidecar's limits without __new__
    settings = (
        ("max_crashes", "max_crashes", limits.max_crashes, 1),
        ("lease_default_s", "lease_ms", limits.lease_default_s, 1000),
        ("dedup_window_s", "dedup_window_ms", limits.dedup_window_s, 1000),
    )
    return {
        setting: round(value * scale)
        for field, setting, value, scale in settings
        if field in given or value != getattr(LIMITS, field)
    }
