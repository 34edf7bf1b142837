"""Check a sample of the bodies of typed queues, and log the values that will arrive changed."""

import logging
import re
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import msgspec

from embedq.broker.redaction import Redact, safe_redactor
from embedq.payload import encode, find_changes
from embedq.support.imports import imported_module
from embedq.support.printable import escape_controls
from embedq.support.roundtrip import RoundTripError, UndecodableError

_log = logging.getLogger("embedq")

#: The number of initial puts of each class that are all checked.
INITIAL_CHECKS: Final = 10
#: Afterwards, one put in this many is checked. A prime avoids the period of repeating input.
SAMPLE_INTERVAL: Final = 101
#: Limits the tracked classes, and the changes per class, because both can be generated from data.
_TRACKED_MAX: Final = 1_000
_TEXT_MAX: Final = 400
_SUBSCRIPT: Final = re.compile(r"\[.*?\](?=[.\[]|$)")


class _ClassState(msgspec.Struct):
    puts: int = 0
    #: Set if a model's validators need other dump options than its schema indicates.
    check_all: bool = False
    logged: dict[str, RoundTripError] = msgspec.field(default_factory=dict)


class BodySampler:
    """Encodes the bodies of one queue type. A broker's queues of that type share one instance."""

    def __init__(self, body_type: object, redact: Callable[[], Redact | None]) -> None:
        self._type = body_type
        self._redact = redact
        self._classes: dict[type, _ClassState] = {}

    def encode(self, queue: str, body: object, *, exact: bool) -> tuple[int, bytes]:
        """Return the content kind and the encoded body. The check never refuses a body."""
        encoded = encode(body)
        state = self._classes.get(type(body))
        if state is None:
            if len(self._classes) >= _TRACKED_MAX:
                self._classes.clear()
            state = self._classes.setdefault(type(body), _ClassState())
        puts = state.puts = state.puts + 1
        if puts > INITIAL_CHECKS and puts % SAMPLE_INTERVAL and not state.check_all:
            return encoded
        try:
            found = find_changes(body, self._type, *encoded, exact=exact)
            changes = list(islice(found, _TRACKED_MAX))
        except Exception as error:  # noqa: BLE001  # Decoding runs application code.
            changes = [UndecodableError("", f"decoding raised {type(error).__qualname__}")]
        if changes and imported_module("pydantic") is not None:
            with suppress(Exception):
                verified = encode(body, self._type, exact=exact)
                state.check_all = True
                return verified
        for change in changes[: _TRACKED_MAX - len(state.logged)]:
            if state.logged.setdefault(_SUBSCRIPT.sub("[]", change.path), change) is change:
                self._warn(queue, type(body).__qualname__, change)
        return encoded

    def _warn(self, queue: str, name: str, change: RoundTripError) -> None:
        hide = safe_redactor(self._redact())
        path, reason = (hide(text)[:_TEXT_MAX] for text in (f"${change.path}", str(change)))
        _log.warning(
            "queue %r: %s %s the queue's type at `%s`: %s; %s (strict=True refuses such bodies)",
            queue,
            name,
            "does not match" if isinstance(change, UndecodableError) else "changes when read as",
            escape_controls(path),
            escape_controls(reason),
            change.hint,
            extra={"embedq": {"queue": queue, "type": name, "field": path}},
        )


class BodySamplers:
    """The samplers of one broker, by queue type."""

    def __init__(self, redact: Callable[[], Redact | None]) -> None:
        self._redact = redact
        self._by_type: dict[object, BodySampler] = {}

    def get(self, body_type: object) -> BodySampler | None:
        """Return the sampler for a queue type, or None if its bodies need no check."""
        if body_type in (None, object, Any, dict, list, bytes, str):
            return None
        sampler = BodySampler(body_type, self._redact)
        try:
            return self._by_type.setdefault(body_type, sampler)
        except TypeError:  # The annotation is not hashable.
            return sampler
