"""Parsing and validation of the data source's read options."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Final, Literal, NamedTuple, Protocol, TypeVar, cast, runtime_checkable

from embedq.clock import parse_duration
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import InvalidName, InvalidOption, short_repr
from embedq.ipc.address import check_key_location
from embedq.ipc.spark_credentials import hide_passwords, refuse_passwords
from embedq.names import check_group_name, check_queue_name
from embedq.spark.datasource.positions import SEQ_MAX, Offset
from embedq.storage.read.scan import ScanSource
from embedq.support.database_url import is_postgres_url

T = TypeVar("T")
Start = Literal["earliest", "latest", "committed"]

#: Default for `maxRecordsPerPartition`.
ROWS_PER_PARTITION: Final = 250_000

#: Write options are accepted too, because `queue.spark_options()` serves both directions.
READ_OPTIONS: Final = (
    "endpoint path keys subscribe subscribePattern include startingOffsets endingOffsets "
    "startingTimestamp endingTimestamp maxOffsetsPerTrigger minPartitions maxRecordsPerPartition "
    "failOnDataLoss group maxHold states jobColumns"
).split()
_WRITE_OPTIONS: Final = "queue sinkId batchId mode olderBatches".split()
_FEEDS: Final = ("messages", "history", "dead")


@runtime_checkable
class SparkQueue(Protocol):
    """The part of `Queue` that identifies it to Spark."""

    def spark_options(self, **overrides: object) -> dict[str, str]:
        """Return the queue's read and write options."""
        ...


#: A queue, or options such as those from `queue.spark_options()`.
QueueOrOptions = SparkQueue | Mapping[str, str]


class ReadOptions(NamedTuple):
    """Validated read options.

    `start` is exclusive and `end` is inclusive. `states` holds outcome numbers for the history and
    reasons for dead letters. A `max_hold_s` of None means no limit.
    """

    endpoint: str | None
    path: str | None
    keys: str | None
    names: tuple[str, ...]
    pattern: str | None
    feed: ScanSource
    start: Start | Offset | None
    end: Offset | None
    since_ms: int | None
    until_ms: int | None
    per_trigger: int | None
    min_partitions: int
    per_partition: int
    fail_on_data_loss: bool
    group: str | None
    max_hold_s: float | None
    states: tuple[int | str, ...]
    job_columns: bool

    def subscribes_to(self, name: str) -> bool:
        """Return whether the subscription includes the queue."""
        if self.pattern is not None:
            return re.fullmatch(self.pattern, name) is not None
        return name in self.names


def invalid_option(option: str, value: object, requirement: str) -> InvalidOption:
    """Create the error for an invalid option value."""
    return InvalidOption(
        f"{option} {requirement}, got {short_repr(value)}",
        hint=f"correct the option `{option}`; see docs/reference/spark.md",
        argument=option,
    )


def resolve_options(
    queue: object, overrides: Mapping[str, object], argument: str
) -> dict[str, str]:
    """Merge the options of a queue or a mapping with overrides, and lowercase their names.

    None removes an option. Raises InvalidOption, which names `argument`, for any other `queue`.
    """
    merged: Mapping[str, object]
    if isinstance(queue, Mapping):
        merged = {name.lower(): value for name, value in (*queue.items(), *overrides.items())}
        check_key_location(merged.get("keys"))
    elif isinstance(queue, SparkQueue):
        merged = queue.spark_options(**overrides)
    else:
        shown = "a PostgreSQL URL" if is_postgres_url(queue) else short_repr(queue)
        raise InvalidOption(
            f"{argument} must be a Queue or a mapping of options, got {shown}",
            hint="pass broker.queue(name) or its spark_options()",
            argument=argument,
        )
    options = {
        name.lower(): json.dumps(value) if isinstance(value, dict) else str(value)
        for name, value in merged.items()
        if value is not None
    }
    return hide_passwords(options)


def resolve_source(source: object, overrides: Mapping[str, object]) -> str | Path | dict[str, str]:
    """Return an archive directory unchanged, or else read options. Raises InvalidOption."""
    if not isinstance(source, str | os.PathLike) or is_postgres_url(source):
        return resolve_options(source, overrides, "source")
    if overrides:
        name = min(overrides)
        raise InvalidOption(
            f"unexpected argument {name!r}: read options do not apply to an archive directory",
            hint="remove the argument, or pass a queue as the source",
            argument=name,
        )
    return source if isinstance(source, str) else Path(source)


def parse_read_options(options: Mapping[str, str]) -> ReadOptions:
    """Parse read options, ignoring the case of their names. Raises InvalidOption."""
    settings = {name.lower(): value for name, value in options.items()}
    _check_names(settings)
    refuse_passwords(settings)
    endpoint, path = _text(settings, "endpoint"), _text(settings, "path")
    if endpoint is None and path is None:
        raise InvalidOption(
            "either endpoint or path is required",
            hint=(
                "pass queue.spark_options(), or set `endpoint` (the argument of Broker) or "
                "`path` (a local database file)"
            ),
            argument="endpoint",
        )
    feed = _one_of(settings, "include", _FEEDS, "messages")
    names, pattern = _queues(settings)
    return ReadOptions(
        endpoint=endpoint,
        path=path,
        keys=_text(settings, "keys"),
        names=names,
        pattern=pattern,
        feed=cast("ScanSource", feed),
        start=_start(settings),
        end=_end(settings),
        since_ms=_number(settings, "startingTimestamp", 0),
        until_ms=_number(settings, "endingTimestamp", 0),
        per_trigger=_number(settings, "maxOffsetsPerTrigger", 1),
        min_partitions=_number(settings, "minPartitions", 1) or 1,
        per_partition=_number(settings, "maxRecordsPerPartition", 1) or ROWS_PER_PARTITION,
        fail_on_data_loss=_one_of(settings, "failOnDataLoss", ("true", "false"), "true") == "true",
        group=_group(settings, endpoint),
        max_hold_s=_duration(settings, "maxHold"),
        states=_states(settings, feed),
        job_columns=_one_of(settings, "jobColumns", ("true", "false"), "false") == "true",
    )


def _check_names(settings: Mapping[str, str]) -> None:
    known = {name.lower(): name for name in (*READ_OPTIONS, *_WRITE_OPTIONS)}
    for name in settings:
        if name not in known:
            suggestions = get_close_matches(name, known, 1)
            raise InvalidOption(
                f"unknown read option {name!r}",
                hint=f"did you mean `{known[suggestions[0]]}`?"
                if suggestions
                else "valid options: " + ", ".join(READ_OPTIONS),
                argument=name,
            )


def _text(settings: Mapping[str, str], option: str) -> str | None:
    return settings.get(option.lower()) or None


def _one_of(
    settings: Mapping[str, str], option: str, accepted: tuple[str, ...], default: str
) -> str:
    value = (_text(settings, option) or default).lower()
    if value not in accepted:
        raise invalid_option(option, value, f"must be one of {', '.join(accepted)}")
    return value


def _number(settings: Mapping[str, str], option: str, minimum: int) -> int | None:
    text = _text(settings, option)
    if text is None:
        return None
    if not text.isascii() or not text.isdigit() or not minimum <= int(text) <= SEQ_MAX:
        raise invalid_option(option, text, f"must be an integer of at least {minimum}")
    return int(text)


def _duration(settings: Mapping[str, str], option: str) -> float | None:
    text = _text(settings, option)
    return (
        None
        if text is None
        else _convert(option, text, lambda value: parse_duration(value, option))
    )


def _convert(option: str, text: str, read: Callable[[str], T]) -> T:
    try:
        return read(text)
    except (InvalidOption, InvalidName) as error:
        raise invalid_option(option, text, f"is invalid ({error.message})") from error


def _queues(settings: Mapping[str, str]) -> tuple[tuple[str, ...], str | None]:
    listed, pattern = _text(settings, "subscribe"), _text(settings, "subscribePattern")
    if (listed is None) == (pattern is None):
        raise InvalidOption(
            "subscribe and subscribePattern are mutually exclusive"
            if listed
            else "either subscribe or subscribePattern is required",
            hint="set `subscribe` to a comma-separated list of queue names",
            argument="subscribe",
        )
    if pattern is not None:
        try:
            re.compile(pattern)
        except re.error as error:
            raise invalid_option(
                "subscribePattern", pattern, f"must be a regular expression ({error})"
            ) from error
        return (), pattern
    names = tuple(dict.fromkeys(name.strip() for name in (listed or "").split(",")))
    for name in names:
        _convert("subscribe", name, check_queue_name)
    return names, None


def _group(settings: Mapping[str, str], endpoint: str | None) -> str | None:
    group = _text(settings, "group")
    if group is not None and endpoint is None:
        raise InvalidOption(
            f"group={short_repr(group)} requires `endpoint`, because the host manages groups",
            hint="also set `endpoint`; rows are still read from `path` if it is set",
            argument="group",
        )
    return None if group is None else _convert("group", group, check_group_name)


def _offset(option: str, text: str) -> Offset:
    """Parse an offset in checkpoint format. Only "seq" is required."""
    try:
        return Offset.parse({"v": 1} | json.loads(text))._replace(new=None)
    except (ValueError, TypeError, InvalidOption):
        raise invalid_option(option, text, 'must be an offset such as {"seq": 1234}') from None


def _start(settings: Mapping[str, str]) -> Start | Offset | None:
    text = _text(settings, "startingOffsets")
    if text is None:
        return None
    if text.lower() in {"earliest", "latest", "committed"}:
        keyword = cast("Start", text.lower())
        if keyword == "committed" and _text(settings, "group") is None:
            raise invalid_option(
                "startingOffsets", keyword, "cannot be 'committed' without the option `group`"
            )
        return keyword
    return _offset("startingOffsets", text)


def _end(settings: Mapping[str, str]) -> Offset | None:
    text = _text(settings, "endingOffsets")
    return None if text is None or text.lower() == "latest" else _offset("endingOffsets", text)


def _states(settings: Mapping[str, str], feed: str) -> tuple[int | str, ...]:
    text = _text(settings, "states")
    if text is None:
        return ()
    if feed == "messages":
        raise invalid_option("states", text, "requires include=history or include=dead")
    known: dict[str, int | str]
    if feed == "history":
        known = {outcome.name.lower(): int(outcome) for outcome in Outcome}
    else:
        known = {str(reason): str(reason) for reason in Reason}
    names = [name.strip().lower() for name in text.split(",")]
    for name in names:
        if name not in known:
            raise invalid_option("states", name, f"must be one of {', '.join(known)}")
    return tuple(known[name] for name in names)
