"""Display the arguments of a stored call with the parameter names that the application stored."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from embedq.storage.read.jobs import LISTED_BYTES, JobRecord


class StoredCall(msgspec.Struct):
    """The arguments in the body of a call, as JSON values."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    offset: object = 0


def named_arguments(
    record: JobRecord, parameters: Sequence[str]
) -> tuple[list[Any], dict[str, Any]]:
    """Return the unnamed and the named arguments of a job, which the caller has redacted.

    A variadic parameter is named `*name`. If the call does not fit `parameters`, as after a change
    of the signature, all positional arguments remain unnamed.
    """
    try:
        body = None if record.expired else record.body
        call = msgspec.json.decode(body or b"{}", type=StoredCall)
    except (ValueError, RecursionError):  # any producer can put a malformed body
        return [], {}
    names = parameters[max(0, call.offset) if isinstance(call.offset, int) else 0 :]
    values = call.args
    if len(values) >= len(names) > 1 and names[-1].startswith("*"):
        values = [*values[: len(names) - 1], values[len(names) - 1 :]]
    elif len(values) > len(names) or (names and names[0].startswith("*")):
        return call.args, call.kwargs
    named = dict(zip(names, values, strict=False))
    if not named.keys().isdisjoint(call.kwargs):
        return call.args, call.kwargs
    return [], named | call.kwargs


def format_arguments(record: JobRecord, parameters: Sequence[str]) -> str:
    """Return the arguments of a redacted job as text, such as `order=4711, to="ann"`."""
    if record.body is None and not record.expired:
        return f"(over {LISTED_BYTES >> 10} KiB; not shown in lists)"
    unnamed, named = named_arguments(record, parameters)
    pairs = [("", each) for each in unnamed] + [(f"{name}=", each) for name, each in named.items()]
    return ", ".join(name + one_line_json(value) for name, value in pairs)


def one_line_json(value: object) -> str:
    """Return a JSON value with a space after each colon and comma."""
    return msgspec.json.format(msgspec.json.encode(value), indent=0).decode()
