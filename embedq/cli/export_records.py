"""Validation of exported records, and their conversion to messages and dead letters."""

from __future__ import annotations

import binascii
from collections.abc import Mapping
from datetime import datetime
from hashlib import blake2b
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from embedq.access.journals import LOST_JOURNAL, Journal
from embedq.broker.settlement.imported import ImportedLetter
from embedq.envelope.lifecycle import Reason
from embedq.errors import InvalidPayload, short_repr
from embedq.limits import LIMITS
from embedq.message import Draft, ErrorInfo, draft
from embedq.names import check_group_name, check_queue_name
from embedq.payload import CONTENT_TYPES, TEXT

T = TypeVar("T")

#: How long an imported record is recognized.
DEDUP_WINDOW_MS: Final = 7 * 24 * 3600 * 1000
_KINDS: Final = {name: kind for kind, name in CONTENT_TYPES.items()} | {"text/plain": TEXT}
_CORRECT: Final = "correct or remove the record"


class Record(NamedTuple):
    """One exported message. `letter` is set if it is a dead letter.

    A started job has a `journal`, and `relatives` that must be imported together with it.
    """

    id: str
    queue: str
    message: Draft
    letter: ImportedLetter | None
    is_job: bool
    settled: bool
    redacted: bool
    journal: Journal | None
    relatives: list[Record]

    @property
    def size(self) -> int:
        """The approximate number of bytes to store."""
        journal = 0 if self.journal is None else len(msgspec.msgpack.encode(self.journal))
        return len(self.message.body) + journal + sum(each.size for each in self.relatives)


class _Relatives(msgspec.Struct):
    relatives: list[dict[str, Any]] = []


def parse_record(
    fields: Mapping[str, Any], replacement: str | None, scope: str, now: int
) -> Record:
    """Convert the fields of a record. Raises InvalidPayload or another UsageError.

    `replacement` is a queue to use instead of the record's own. The dedup key identifies the
    record by `scope`, its id, its body and, for a dead letter, its group. It does not depend on
    the format or on the position in the file.
    """
    id_, queue = _required(fields, "id", str), replacement or _required(fields, "queue", str)
    check_queue_name(queue)
    body, headers = _body(fields), _headers(fields)
    available_at = _time(fields, "available_at", now)
    is_dead = bool(fields.get("reason") or fields.get("died_at"))
    group = _optional(fields, "group", str) if is_dead else None
    message = draft(
        body,
        _kind(fields),
        headers,
        priority=_optional(fields, "priority", int) or 0,
        available_at_ms=available_at,
        expires_at_ms=_time(fields, "expires_at", now),
        dedup_key=_key(scope, id_, is_dead, group, body),
        dedup_window_ms=DEDUP_WINDOW_MS,
        ordering_key=_optional(fields, "ordering_key", str),
        max_attempts=_optional(fields, "max_attempts", int),
    )
    is_job = _optional(fields, "is_job", bool)
    is_job = _is_call(body) if is_job is None else is_job
    settled = bool(_optional(fields, "settled", bool))
    is_due = available_at is None or available_at <= now
    journal, relatives = _journal(fields, is_due=is_due) if is_job and not settled else (None, [])
    return Record(
        id_,
        queue,
        message,
        _letter(fields, message, group, _key(scope, id_, body), now) if is_dead else None,
        is_job=is_job,
        settled=settled,
        redacted=bool(_optional(fields, "redacted", bool)),
        journal=journal,
        relatives=[
            parse_record(each | {"settled": False}, replacement, scope, now) for each in relatives
        ],
    )


def _journal(
    fields: Mapping[str, Any], *, is_due: bool
) -> tuple[Journal | None, list[dict[str, Any]]]:
    """Return the journal of a job, and the fields of its relatives.

    In a file without journals, only a due time in the future shows that a job has not started.
    A dead letter can have 0 attempts although it has finished steps, if it expired in a wait.
    """
    if "journal" not in fields:
        return LOST_JOURNAL if is_due else None, []
    value = fields["journal"]
    try:
        if isinstance(value, str):
            value = msgspec.json.decode(value.strip() or "null")
        if value is None:
            return None, []
        relatives = msgspec.convert(value, _Relatives).relatives
        if not all(each.get("is_job") and each.get("journal") for each in relatives):
            raise ValueError("a relative has no journal")  # noqa: TRY301
        return msgspec.convert(value, Journal), relatives
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise InvalidPayload(
            f"journal must be the value that `embedq export` wrote: {error}",
            hint="export the job again; a spreadsheet cuts off long cells",
        ) from None


def _key(*identity: object) -> str:
    return f"import:{blake2b(msgspec.msgpack.encode(identity), digest_size=12).hexdigest()}"


def _is_call(body: bytes) -> bool:
    """Recognize a job call in stored data: the exports of release 0.2.0 do not mark them."""
    try:
        call = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
    except (ValueError, msgspec.DecodeError, RecursionError):
        return False
    return "job" in call and ("args" in call or "kwargs" in call)


def _letter(
    fields: Mapping[str, Any], message: Draft, group: str | None, origin_key: str, now: int
) -> ImportedLetter:
    if group is not None:
        check_group_name(group)
    reason = _required(fields, "reason", str)
    if reason not in tuple(Reason):
        raise _invalid("reason", reason, f"one of {', '.join(Reason)}")
    attempts = _optional(fields, "attempts", int) or 0
    if not 0 <= attempts < 1 << 31:
        raise _invalid("attempts", attempts, "a count")
    error_type, text, traceback, detail, moved_by = (
        _optional(fields, name, str) or ""
        for name in ("error_type", "error_message", "traceback", "detail", "moved_by")
    )
    return ImportedLetter(
        message=message,
        group=group,
        reason=Reason(reason),
        detail=detail,
        moved_by=moved_by,
        put_at=_time(fields, "put_at", now) or now,
        died_at=_time(fields, "died_at", now) or now,
        attempts=attempts,
        error=ErrorInfo.capped(error_type, text, traceback) if error_type else None,
        origin_key=origin_key,
    )


def _invalid(name: str, value: object, expected: str) -> InvalidPayload:
    return InvalidPayload(f"{name} must be {expected}, got {short_repr(value)}", hint=_CORRECT)


def _optional(fields: Mapping[str, Any], name: str, kind: type[T]) -> T | None:
    """Return a field, or None if it is empty. In a CSV file, every value is text."""
    value = fields.get(name)
    if kind is not str and isinstance(value, str):
        value = value.strip()
    if value is None or value == "":
        return None
    try:
        return msgspec.convert(value, kind, strict=False)
    except msgspec.ValidationError:
        expected = {"str": "text", "int": "an integer", "bool": "true or false"}[kind.__name__]
        raise _invalid(name, value, expected) from None


def _required(fields: Mapping[str, Any], name: str, kind: type[T]) -> T:
    value = _optional(fields, name, kind)
    if value is None:
        raise InvalidPayload(f"{name} is empty, but every record needs one", hint=_CORRECT)
    return value


def _kind(fields: Mapping[str, Any]) -> int:
    name = _required(fields, "content_type", str)
    kind = _KINDS.get(name.lower().replace(" ", ""))
    if kind is None:
        raise _invalid("content_type", name, f"one of {', '.join(CONTENT_TYPES.values())}")
    return kind


def _body(fields: Mapping[str, Any]) -> bytes:
    body = fields["body"]
    if isinstance(body, bytes):  # a BLOB
        return body
    if not isinstance(body, str):
        raise _invalid("body", body, "a string, even if it contains JSON")
    encoding = (_optional(fields, "encoding", str) or "utf-8").strip().lower()
    if encoding == "utf-8":
        return body.encode()
    if encoding != "base64":
        raise _invalid("encoding", encoding, "utf-8 or base64")
    try:
        return binascii.a2b_base64(body.strip(), strict_mode=True)
    except ValueError:
        raise _invalid("body", body, "valid base64") from None


def _headers(fields: Mapping[str, Any]) -> dict[str, str] | None:
    value = fields.get("headers")
    try:
        if isinstance(value, str):
            value = msgspec.json.decode(value.strip() or "null")
        headers: dict[str, str] | None = msgspec.convert(value, dict[str, str] | None)
    except (ValueError, msgspec.MsgspecError, RecursionError):
        raise _invalid("headers", value, "a JSON object of strings") from None
    return headers


def _time(fields: Mapping[str, Any], name: str, now: int) -> int | None:
    text = (_optional(fields, name, str) or "").strip()
    if not text:
        return None
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        raise _invalid(name, text, "ISO 8601 with a time zone, such as 2027-01-31T08:00:00Z")
    milliseconds = round(moment.timestamp() * 1000)
    if not 0 <= milliseconds <= now + LIMITS.delay_max_s * 1000:
        raise _invalid(name, text, "between 1970 and one year from now")
    return milliseconds
