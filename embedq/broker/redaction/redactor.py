"""`Redactor`: applies redaction rules to the jobs, bodies and errors that are displayed.

Stored data is not changed. A command or dashboard combines the rules that the application has
stored in the database with its own settings, so it needs no running application.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, Protocol, TypeVar
from urllib.parse import quote, quote_plus

import msgspec
from msgspec.structs import replace

from embedq.broker.redaction.redaction import HIDDEN, Patterns, Redact, safe_redactor
from embedq.broker.redaction.redaction_rules import Literals, Rule, parse_position, position_rules
from embedq.envelope.headers import decode_headers, without_credentials
from embedq.errors import InvalidOption
from embedq.message import DeadLetter, ErrorInfo
from embedq.storage.read.job_failures import redacted_names
from embedq.storage.read.jobs import JobRecord, ScheduleRecord
from embedq.storage.read.workflows import SignalRecord, WaitRecord
from embedq.storage.rows import Stored
from embedq.support.stored_result import is_unstored, plain_json, unstored

#: Replaces application data if the application's redact function is not available.
UNAVAILABLE: Final = (
    "[hidden: the application's redact function is not available here; see EMBEDQ_REDACT_FUNCTION]"
)
#: A shorter value is hidden only where it is a whole word.
_SUBSTRING_CHARS: Final = 6
_ABSENT: Final = object()
_encode = msgspec.json.encode
T = TypeVar("T")


class RuleSource(Protocol):
    """A `DatabaseReader` or `Admin`."""

    def redaction_rules(self) -> list[Rule]:
        """Return the rules that applications have stored."""

    def job_signatures(self) -> dict[str, list[str]]:
        """Return the names of the positional parameters of each job that has been declared."""


class Redactor:
    """Hides secrets. Calling it redacts a text. It is false if it has nothing to hide.

    Args:
        rules: The stored rules.
        redact: The `redact` setting of this process.
        names: The `redact_args` setting of this process.
        strict: Hide all data if the application's redact function is not available. Having
            `redact_args` implies this.
    """

    def __init__(
        self,
        rules: Iterable[Rule] = (),
        redact: Redact | None = None,
        names: Iterable[str] = (),
        *,
        strict: bool = False,
    ) -> None:
        found: dict[str, list[str]] = {}
        for kind, text in rules:
            found.setdefault(kind, []).append(text)
        own = redact.texts if isinstance(redact, Patterns) else ()
        self._filters: list[Redact] = [] if redact is None else [safe_redactor(redact)]
        if patterns := [text for text in found.get("pattern", ()) if text not in own]:
            try:
                self._filters.append(Patterns(patterns))
            except InvalidOption:  # The application runs a newer version of Python.
                self._filters.append(lambda _: HIDDEN)
        if "literal" in found:
            self._filters.append(safe_redactor(Literals(found["literal"])))
        self._names = {name.casefold() for name in (*names, *found.get("name", ()))}
        self._positions: dict[str, list[range]] = {}
        for job, positions in map(parse_position, found.get("position", ())):
            self._positions.setdefault(job, []).append(positions)
        self.strict = strict or bool(self._names)
        lacks_function = "function" in found and isinstance(redact, Patterns | None)
        #: Whether all application data is hidden. Errors were redacted before they were stored.
        self.hides_all = self.strict and lacks_function
        #: Called when a body, result, header or other text that is not an error has been changed.
        self.on_hidden: Callable[[], object] | None = None

    def __bool__(self) -> bool:
        return bool(self._filters or self._names or self.hides_all)

    def __call__(self, text: str) -> str:
        """Redact an error text."""
        for hide in self._filters:
            text = hide(text)
        return text

    def _reported(self, original: object, shown: T) -> T:
        if self.on_hidden is not None and shown != original:
            self.on_hidden()
        return shown

    def adding(self, redact: Redact) -> Redactor:
        """Return a redactor that also applies `redact`."""
        extended = copy.copy(self)
        extended._filters = [*self._filters, redact]  # noqa: SLF001
        return extended

    def with_signatures(self, source: RuleSource) -> Redactor:
        """Return a redactor that also finds its names among the stored parameters of jobs.

        The application stores the positions of its own names only.
        """
        extended = copy.copy(self)
        positions = extended._positions = dict(self._positions)  # noqa: SLF001
        if not self._names:
            return extended
        for job, parameters in source.job_signatures().items():
            for _, text in position_rules(job, parameters, self._names):
                positions[job] = [*positions.get(job, ()), parse_position(text)[1]]
        return extended

    def for_body(self, body: bytes | None) -> Redactor:
        """Return a redactor that also hides the values of a body's secret arguments in text."""
        if not self._names or not body:
            return self
        secrets: list[object] = []
        with suppress(ValueError, RecursionError):
            self._hide_arguments(msgspec.json.decode(body), secrets)
        values = _Values(secrets)
        if not values.texts:
            return self
        extended = copy.copy(self)
        # First, because a pattern could replace a part of a value.
        extended._filters = [values, *self._filters]  # noqa: SLF001
        return extended

    def text(self, text: str) -> str:
        """Redact a text that was stored unchanged, such as a progress message or a key."""
        return self._reported(text, UNAVAILABLE if self.hides_all and text else self(text))

    def limit_key(self, key: str) -> str:
        """Redact a limit key without its call. Any key can be the value of a secret argument."""
        return self._reported(key, HIDDEN) if key and self._names else self.text(key)

    def error(self, error: ErrorInfo) -> ErrorInfo:
        """Redact the message and traceback of an error."""
        return ErrorInfo(error.type, self(error.message), self(error.traceback))

    def step_error(self, error: ErrorInfo) -> ErrorInfo:
        """Redact the error of a step, which was stored unchanged."""
        return ErrorInfo(error.type, UNAVAILABLE) if self.hides_all else self.error(error)

    def headers(self, headers: Mapping[str, str]) -> dict[str, str]:
        """Redact message headers."""
        original = without_credentials(headers)
        shown = {
            self(name): HIDDEN if name.casefold() in self._names else self.text(value)
            for name, value in original.items()
        }
        return self._reported(original, shown)

    def arguments(self, body: bytes) -> bytes:
        """Hide the secret arguments in a body or the start of one. Patterns are not applied."""
        if self.hides_all:
            return _encode(UNAVAILABLE)
        if not self._names:
            return body
        secrets: list[object] = []
        try:
            shown = self._hide_arguments(msgspec.json.decode(body), secrets)
            return _encode(_without_types(shown)) if secrets else body
        except (ValueError, RecursionError):
            keys = "|".join(map(re.escape, [*self._names, *(["args"] if self._positions else [])]))
            text = body.decode(errors="surrogateescape")
            found = re.search(rf'"(?:{keys})"\s*:', text, re.IGNORECASE)
            if found is None:
                return body
            return (text[: found.end()] + HIDDEN).encode(errors="surrogateescape")

    def body(self, body: bytes) -> bytes:
        """Redact a body or result. Valid JSON remains valid, and a call remains a call."""
        return self._reported(body, self._body(body)) if self else body

    def _body(self, body: bytes) -> bytes:
        hide = self.for_body(body)
        try:
            original = msgspec.json.decode(body)
            shown = hide._document(self._hide_arguments(original, []))  # noqa: SLF001
            return body if shown == original else _encode(_without_types(shown))
        except (ValueError, RecursionError):
            text = self.arguments(body).decode(errors="surrogateescape")
            return self(text).encode(errors="surrogateescape")

    def job(self, record: JobRecord) -> JobRecord:
        """Return a job as it may be displayed or searched."""
        record = replace(record, headers=_omit_credentials(record.headers))
        if not self:
            return record
        hide, progress = self.for_body(record.body), record.progress
        if record.expired and self._lacks_secrets(record.body):
            hide = hide.adding(lambda text: text and HIDDEN)  # its secret values are not known
        return replace(
            record,
            body=record.body and self.body(record.body),
            headers=hide._stored_headers(record.headers),  # noqa: SLF001
            reason=hide(record.reason),
            errors=[hide.error(each) for each in record.errors],
            failures=[replace(each, error=hide.error(each.error)) for each in record.failures],
            progress=progress and replace(progress, message=hide.text(progress.message)),
            steps=[(hide.text(name), at) for name, at in record.steps],
            result=record.result and hide._result(record.result),  # noqa: SLF001
            waits=[hide._wait(each) for each in record.waits],  # noqa: SLF001
            winners={
                at: hide.text(key) if isinstance(key, str) else key
                for at, key in record.winners.items()
            },
            signals=[hide._signal(each) for each in record.signals],  # noqa: SLF001
            warnings={hide.text(text): value for text, value in record.warnings.items()},
        )

    def call_result(self, data: bytes, read_body: Callable[[], bytes | None]) -> bytes:
        """Redact the result of a call, whose body is read only if arguments can be secret."""
        if not self._names:
            return self._result(data) if self else data
        if (body := read_body()) is None:  # the call has expired, so its secrets are not known
            return _encode(HIDDEN)
        return self.for_body(body)._result(data)  # noqa: SLF001

    def _wait(self, wait: WaitRecord) -> WaitRecord:
        return replace(
            wait,
            name=self.text(wait.name),
            signals=wait.signals and [*map(self.text, wait.signals)],
            error=wait.error and self.step_error(wait.error),
        )

    def _lacks_secrets(self, body: bytes | None) -> bool:
        """Return whether an expired job's errors may reveal arguments that are not stored."""
        redacted = set() if body is None else redacted_names(body)
        return redacted is not None and not self._names <= redacted

    def _signal(self, signal: SignalRecord) -> SignalRecord:
        """Redact a signal like a keyword argument with its name."""
        name, value = self.text(signal.name), None
        if signal.value:
            # A list, because a value that has the key "job" must not be taken for a call.
            data = self._json(b"[{%b:%b}]" % (_encode(signal.name), signal.value))
            shown = msgspec.json.decode(data)
            for container in (list, dict):  # a pattern can hide either of them as a whole
                if isinstance(shown, container):
                    shown = next(iter(shown.values() if isinstance(shown, dict) else shown))
            value = _encode(shown)
        return replace(signal, name=name, value=value)

    def message(self, row: Stored) -> Stored:
        """Return a message as it may be displayed."""
        row = row._replace(headers=_omit_credentials(row.headers))
        if not self:
            return row
        hide = self.for_body(row.body)
        return row._replace(
            body=self.body(row.body),
            headers=hide._stored_headers(row.headers),  # noqa: SLF001
            key=row.key and hide.text(row.key),
        )

    def dead_letter(self, letter: DeadLetter) -> DeadLetter:
        """Return a dead letter as it may be displayed."""
        hide = self.for_body(letter.body)
        return replace(
            letter,
            body=self.body(letter.body),
            detail=hide(letter.detail),
            headers=letter.headers and hide.headers(letter.headers),
            ordering_key=letter.ordering_key and hide.text(letter.ordering_key),
            attempts=tuple(
                replace(each, error=each.error and hide.error(each.error))
                for each in letter.attempts
            ),
        )

    def schedule(self, record: ScheduleRecord) -> ScheduleRecord:
        """Return a schedule as it may be displayed."""
        message = record.definition.message
        message = replace(message, body=self.body(message.body))
        return replace(record, definition=replace(record.definition, message=message))

    def _stored_headers(self, data: bytes | None) -> bytes | None:
        try:
            headers = msgspec.msgpack.decode(data or b"", type=dict[str, str])
        except ValueError:
            return None
        return msgspec.msgpack.encode(self.headers(headers))

    def _result(self, data: bytes) -> bytes:
        """Redact a result. Its trailer is removed, because it can describe hidden values."""
        return unstored("") if is_unstored(data) else self._json(plain_json(data))

    def _json(self, data: bytes) -> bytes:
        redacted = self.body(data)
        try:
            msgspec.json.decode(redacted)
        except (ValueError, RecursionError):
            return _encode(HIDDEN)
        return redacted

    def _hide_arguments(self, value: Any, secrets: list[object]) -> Any:  # noqa: ANN401
        """Return a decoded body without its secret arguments, which are added to `secrets`."""
        if _is_call(value) and value.get("handles_failure"):
            failed = [self._hide_in_status(each, secrets) for each in value.get("args", ())]
            return {**value, "args": failed}
        if _is_call(value) and (spans := self._positions.get(value["job"])):
            offset = value.get("offset")
            args = list(value.get("args", ()))
            for index, each in enumerate(args):
                position = index + (offset if isinstance(offset, int) else 0)
                if any(position in span for span in spans):
                    secrets.append(each)
                    args[index] = HIDDEN
            value = {**value, "args": args} if args else value
        if _is_call(value):  # The names of a call's own fields are not argument names.
            return {key: self._hide_names(each, secrets) for key, each in value.items()}
        return self._hide_names(value, secrets)

    def _hide_in_status(self, status: object, secrets: list[object]) -> object:
        """Like `_hide_arguments`, for the argument of a failure handler."""
        if isinstance(status, dict) and isinstance(status.get("args"), list):
            call = {"job": str(status.get("name")), "args": status["args"]}
            others = self._hide_names({**status, "args": []}, secrets)
            assert isinstance(others, dict)  # noqa: S101
            return others | {"args": self._hide_arguments(call, secrets)["args"]}
        return self._hide_names(status, secrets)

    def _hide_names(self, value: object, secrets: list[object]) -> object:
        if isinstance(value, list):
            return [self._hide_names(each, secrets) for each in value]
        if not isinstance(value, dict):
            return value
        shown: dict[str, object] = {}
        for key, each in value.items():
            if key.casefold() in self._names:
                secrets.append(each)
                shown[key] = HIDDEN
            else:
                shown[key] = self._hide_names(each, secrets)
        return shown

    def _document(self, value: Any) -> object:  # noqa: ANN401
        if not _is_call(value):
            return UNAVAILABLE if self.hides_all and value is not None else self._walk(value)[0]
        args, kwargs = value.get("args", []), value.get("kwargs", {})
        hidden = UNAVAILABLE if self.hides_all else HIDDEN
        shown = dict(value)
        if args:
            found = None if self.hides_all else self._walk(args)[0]
            shown["args"] = found if isinstance(found, list) else [hidden] * len(args)
        if kwargs:
            found = None if self.hides_all else self._walk(kwargs)[0]
            shown["kwargs"] = found if isinstance(found, dict) else dict.fromkeys(kwargs, hidden)
        for key in value.keys() - {"job", "args", "kwargs"}:
            shown[key] = hidden if self.hides_all else self._walk(value[key])[0]
        return shown

    def _walk(self, value: object) -> tuple[object, object]:
        """Return a redacted JSON value, and the part of it that is not hidden yet.

        A pattern can match inside a string, or match JSON text such as `"pin": 1234`. The latter
        hides the smallest value that contains the match.
        """
        if not self._filters:
            return value, value
        shown: Any
        visible: Any
        if isinstance(value, dict):
            shown, visible = {}, {}
            for key, each in value.items():
                name, (item, rest) = self(key), self._walk(each)
                if rest is not _ABSENT and self._matches({name: rest}):
                    item, rest = HIDDEN, _ABSENT
                shown[name] = item
                if rest is not _ABSENT:
                    visible[name] = rest
        elif isinstance(value, list):
            pairs = [self._walk(each) for each in value]
            shown = [item for item, _ in pairs]
            visible = [rest for _, rest in pairs if rest is not _ABSENT]
        else:
            shown = visible = self(value) if isinstance(value, str) else value
        if shown == HIDDEN or self._matches(visible):
            return HIDDEN, _ABSENT
        return shown, visible

    def _matches(self, value: object) -> bool:
        compact = _encode(value).decode()
        texts = {compact}
        if isinstance(value, dict | list):
            texts.add(msgspec.json.format(compact, indent=0))
        return any(self(text) != text for text in texts)


def _omit_credentials(data: bytes | None) -> bytes | None:
    with suppress(ValueError):
        if data and b"zbus" in data:
            return msgspec.msgpack.encode(without_credentials(decode_headers(data)))
    return data


def _without_types(value: Any) -> object:  # noqa: ANN401
    """Remove the fields of a call that have keys and zones of arguments, which can be hidden."""
    if not _is_call(value):
        return value
    return {key: each for key, each in value.items() if key not in {"zones", "tuples"}}


def _is_call(value: object) -> bool:
    return (
        isinstance(value, dict)
        and isinstance(value.get("job"), str)
        and isinstance(value.get("args", []), list)
        and isinstance(value.get("kwargs", {}), dict)
    )


class ErrorRedactor(Redactor):
    """Redacts errors but no data, for output that a program may store or put again.

    Only the `redact` setting of this process applies to the headers of dead letters.
    """

    def __init__(self, rules: Iterable[Rule], redact: Redact | None) -> None:
        super().__init__(rules, redact)
        self._redact = safe_redactor(redact)

    def text(self, text: str) -> str:
        """Return the text unchanged."""
        return text

    def body(self, body: bytes) -> bytes:
        """Return the body unchanged."""
        return body

    def headers(self, headers: Mapping[str, str]) -> dict[str, str]:
        """Redact the header values of a dead letter."""
        return {name: self._redact(each) for name, each in without_credentials(headers).items()}

    def _stored_headers(self, data: bytes | None) -> bytes | None:
        return data


class _Values:
    """A redaction function for known values, also in their quoted and escaped forms."""

    def __init__(self, values: Iterable[object]) -> None:
        forms = {form for text in _scalars(list(values)) for form in _forms(text)}
        self.texts = sorted(forms - {HIDDEN}, key=len, reverse=True)

    def __call__(self, text: str) -> str:
        for value in self.texts:
            if value not in text:
                continue
            parts = text.split(HIDDEN)  # A value can be a part of the replacement.
            if len(value) >= _SUBSTRING_CHARS:
                parts = [part.replace(value, HIDDEN) for part in parts]
            else:
                word = re.compile(rf"(?<![^\W_]){re.escape(value)}(?![^\W_])")
                parts = [word.sub(HIDDEN, part) for part in parts]
            text = HIDDEN.join(parts)
        return text


def _scalars(pending: list[object]) -> Iterator[str]:
    while pending:
        value = pending.pop()
        if isinstance(value, dict | list):
            pending.extend(value.values() if isinstance(value, dict) else value)
        elif value is not None and not isinstance(value, bool) and str(value).strip():
            yield str(value)


def _forms(text: str) -> set[str]:
    quoted = (repr(text), ascii(text), json.dumps(text), repr(text.encode())[1:])
    return {text, quote(text), quote_plus(text), *(each[1:-1] for each in quoted)}
