"""Validate the options of a schedule and build its stored definition."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from embedq.errors import InvalidOption, short_repr
from embedq.limits import LIMITS, Limits, raised_only
from embedq.message import draft
from embedq.payload import JSON
from embedq.storage.read.jobs import ScheduleDefinition

if TYPE_CHECKING:
    from embedq.broker.jobs.timetable import Timetable


def make_definition(
    job: str,
    queue: str,
    body: bytes,
    put_options: Mapping[str, Any],
    timetable: Timetable,
    *,
    catch_up: str,
    overlap: str,
    limits: Limits = LIMITS,
) -> ScheduleDefinition:
    """Return the definition of a schedule that enqueues `body`. Raises InvalidOption."""
    _check_choice("catch_up", catch_up, "latest", "all", "skip")
    _check_choice("overlap", overlap, "allow", "skip")
    options = dict(put_options)
    if options.keys() & {"delay", "at", "ttl", "dedup_key", "unique_key"}:
        raise InvalidOption(
            "a scheduled job cannot use delay, at, ttl, unique_key or dedup_key",
            hint='use overlap="skip" to prevent concurrent runs',
            argument="job",
        )
    if "max_attempts" in options:
        options["max_attempts"] = options["max_attempts"] or 0
    message = draft(body, JSON, **options, limits=raised_only(limits))
    return ScheduleDefinition(
        job, queue, timetable.expression, timetable.tz, catch_up, overlap, message
    )


def _check_choice(argument: str, value: object, *choices: str) -> None:
    if value not in choices:
        message = f"{argument} must be one of {', '.join(choices)}, got {short_repr(value)}"
        raise InvalidOption(message, argument=argument)
