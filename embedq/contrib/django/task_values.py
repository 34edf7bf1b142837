"""Conversion between the values that `django.tasks` accepts and JSON.

Django also accepts infinite floats, NaN, lone surrogates and keys other than strings. Each of them
is stored as an object with the single key `_TAG`.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from embedq.jobs.encoding.codec import Call, CallCodec

_TAG: Final = "__embedq__"


def to_json(value: Any, *, is_result: bool = False) -> Any:  # noqa: ANN401
    """Convert the output of `normalize_json`. The keys of a result become strings, as in JSON."""
    if isinstance(value, list | tuple):
        return [to_json(each, is_result=is_result) for each in value]
    if isinstance(value, dict):
        keys = json.loads(json.dumps(dict.fromkeys(value))) if is_result else value
        if len(keys) < len(value):  # such as 1 and "1"
            keys = value
        pairs = [
            [to_json(key), to_json(item, is_result=is_result)]
            for key, item in zip(keys, value.values(), strict=True)
        ]
        is_plain = _TAG not in value and all(isinstance(key, str) for key, _ in pairs)
        return dict(pairs) if is_plain else {_TAG: pairs}
    if isinstance(value, str | float) and not _is_valid_json(value):
        return {_TAG: json.dumps(value)}
    return value


def _is_valid_json(value: str | float) -> bool:
    if not isinstance(value, str):
        return math.isfinite(value)
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def from_json(value: Any) -> Any:  # noqa: ANN401
    """Reverse `to_json`."""
    if isinstance(value, list):
        return list(map(from_json, value))
    if not isinstance(value, dict):
        return value
    if value.keys() != {_TAG}:
        return {key: from_json(item) for key, item in value.items()}
    tagged = value[_TAG]
    return json.loads(tagged) if isinstance(tagged, str) else dict(from_json(tagged))


class TaskCodec(CallCodec):
    """Converts the calls of a Django task."""

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        """Return the message body for a call."""
        return super().encode(to_json(args), {key: to_json(each) for key, each in kwargs.items()})

    def decode(self, call: Call) -> tuple[list[Any], dict[str, Any]]:
        """Return the arguments of a call."""
        args, kwargs = super().decode(call)
        return from_json(args), {key: from_json(each) for key, each in kwargs.items()}
