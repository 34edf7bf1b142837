"""The options `unique_key`, `unique_until`, `debounce` and `max_delay` of `Job.using`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final

from msgspec.structs import replace

from embedq.clock import parse_duration, to_ms
from embedq.errors import InvalidOption, short_repr
from embedq.message import UniqueKey
from embedq.names import check_key
from embedq.workers.reporting.running_job import CURRENT_JOB, ENCLOSING_JOB

#: The `max_delay_ms` of a call whose delay can restart indefinitely.
_NO_MAX_DELAY: Final = 1 << 53


def key_digest(name: str, key: str, instance: int = 0) -> str:
    """Return the stored form of a unique key, which is separate for each job and object."""
    scope = f"{name}\1{instance}" if instance > 1 else name
    return blake2b(f"{scope}\0{key}".encode(), digest_size=16).hexdigest()


def merge_options(
    inherited: Mapping[str, Any], options: Mapping[str, Any], name: str, instance: int
) -> dict[str, Any]:
    """Return the put options of a job after `using`, with the key options as one `UniqueKey`."""
    merged = {**inherited, **options}
    key, until = options.get("unique_key"), merged.pop("unique_until", None)
    debounce, max_delay = merged.pop("debounce", None), merged.pop("max_delay", None)
    unique: UniqueKey | None = inherited.get("unique_key")
    merged.pop("unique_key", None)
    if key is not None:  # either key replaces the other
        check_key(key, "unique_key")
        if options.get("dedup_key") is not None:
            message = "unique_key and dedup_key cannot be used together"
            raise InvalidOption(message, hint="pass only one", argument="unique_key")
        merged.pop("dedup_key", None)
        digest = key_digest(name, key, instance)
        unique = UniqueKey(digest) if unique is None else replace(unique, key=digest)
    elif "dedup_key" in options:
        unique = None
    if debounce is not None and unique is None and merged.get("dedup_key") is not None:
        message = "debounce needs a unique key, got dedup_key"
        raise InvalidOption(message, hint="replace dedup_key with unique_key", argument="debounce")
    if debounce is not None or max_delay is not None:
        unique = _with_debounce(unique, debounce, max_delay)
    if until is not None:
        unique = _with_until(unique, until)
    if unique is not None:
        merged["unique_key"] = unique
        if unique.debounce_ms is not None:
            _check_debounced(unique, merged)
    return merged


def is_debounced(options: Mapping[str, Any]) -> bool:
    """Return whether the put options of a call debounce it."""
    return "unique_key" in options and options["unique_key"].debounce_ms is not None


def with_caller(options: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Add the id of the running call to the unique keys, so that it can enqueue its successor."""
    # Unlike `job_in`, this includes code that runs between the job's return and its ack.
    job = CURRENT_JOB.get() or ENCLOSING_JOB.get()
    if job is None or (delivery := job._delivery) is None:  # noqa: SLF001
        return list(options)
    shared = {id(each): each for each in options}  # calls with one object share a draft
    for number, each in shared.items():
        if "unique_key" in each and not is_debounced(each):
            key = replace(each["unique_key"], enqueued_by=delivery.id)
            shared[number] = {**each, "unique_key": key}
    return [shared[id(each)] for each in options]


def _required(key: UniqueKey | None, argument: str) -> UniqueKey:
    if key is None:
        message = f"{argument} has no effect without a unique key"
        raise InvalidOption(message, hint="also pass unique_key=", argument=argument)
    return key


def _with_until(key: UniqueKey | None, until: object) -> UniqueKey:
    if until not in ("start", "finish"):
        message = f"unique_until must be 'start' or 'finish', got {short_repr(until)}"
        raise InvalidOption(message, argument="unique_until")
    return replace(_required(key, "unique_until"), until_start=until == "start")


def _with_debounce(key: UniqueKey | None, debounce: Any, max_delay: Any) -> UniqueKey:  # noqa: ANN401
    delay = key and key.debounce_ms
    if debounce is not None:
        delay = to_ms(parse_duration(debounce, "debounce"))
    if not isinstance(delay, int):
        message = "max_delay has no effect without debounce"
        raise InvalidOption(message, hint='also pass debounce="5s"', argument="max_delay")
    key = _required(key, "debounce")
    limit = _NO_MAX_DELAY if key.max_delay_ms is None else key.max_delay_ms
    if max_delay is not None:
        limit = to_ms(min(parse_duration(max_delay, "max_delay"), _NO_MAX_DELAY / 1000))
    if limit < delay:
        raise InvalidOption(
            f"max_delay must be at least debounce, got {limit / 1000:g} s and {delay / 1000:g} s",
            hint="increase max_delay, or omit it for no limit",
            argument="max_delay",
        )
    return UniqueKey(key.key, until_start=True, debounce_ms=delay, max_delay_ms=limit)


def _check_debounced(key: UniqueKey, options: Mapping[str, Any]) -> None:
    if not key.until_start:
        raise InvalidOption(
            "debounce cannot be used with unique_until='finish', which would discard the "
            "arguments of a call that arrives during a run",
            hint="remove unique_until; to prevent concurrent runs, also pass the key as "
            "ordering_key=",
            argument="unique_until",
        )
    ttl, delay_s = options.get("ttl"), (key.debounce_ms or 0) / 1000
    if ttl is not None and (ttl_s := parse_duration(ttl, "ttl")) <= delay_s:
        message = f"ttl must be longer than debounce, got {ttl_s:g} s and {delay_s:g} s"
        raise InvalidOption(message, hint="increase ttl, which includes the wait", argument="ttl")
    for name in ("delay", "at"):
        if options.get(name) is not None:
            message = f"debounce and {name} cannot be used together"
            hint = f"remove {name}, because debounce is the delay"
            raise InvalidOption(message, hint=hint, argument=name)
