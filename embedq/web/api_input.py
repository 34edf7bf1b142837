"""Parsing and validation of the requests to the JSON API."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Mapping
from datetime import datetime
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request

from embedq.clock import SystemClock, parse_duration
from embedq.errors import InvalidPayload, LimitExceeded, short_repr
from embedq.jobs.declaring.job import AnyJob
from embedq.jobs.declaring.unique_keys import key_digest
from embedq.jobs.encoding.codec import Call
from embedq.names import check_key
from embedq.web.security import BLOCKING, read_body

T = TypeVar("T")

IDEMPOTENCY_KEY: Final = "Idempotency-Key"
#: The message header with a hash of the request that first used an Idempotency-Key.
REQUEST_HEADER: Final = "embedq-request"
#: The message headers that embedq, its listeners, its Django backend and OpenTelemetry interpret.
_RESERVED: Final = re.compile(
    "(?i)(embedq|django|tmq)-.*|limit-key|limit-cost|outbox-id|redriven-from|replayed-from|wire-id"
    "|zbus|traceparent|tracestate|baggage"
)
#: PHP encodes an empty object as [].
_EmptyArray = tuple[()]
#: Far below the depth at which a worker or the dashboard could not decode a value.
_MAX_DEPTH: Final = 64


class Problem(HTTPException):
    """An error response. `field` names the invalid part of the request."""

    def __init__(self, status: int, detail: str, field: str | None = None, **headers: str) -> None:
        super().__init__(status, detail, headers)
        self.field = field


class NewCall(msgspec.Struct, forbid_unknown_fields=True):
    """A call in a request. The fields after `kwargs` are options of `Job.using`."""

    args: list[msgspec.Raw] | None = None
    kwargs: dict[str, msgspec.Raw] | list[msgspec.Raw] | None = None
    delay: float | str | None = None
    at: datetime | Annotated[float, msgspec.Meta(ge=0)] | None = None
    ttl: float | str | None = None
    priority: int | None = None
    max_attempts: int | Literal["endless"] | None = None
    unique_key: str | None = None
    dedup_key: str | None = None
    ordering_key: str | None = None
    limit_key: str | None = None
    headers: dict[str, str] | _EmptyArray | None = None

    def arguments(self) -> tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]:
        """Return `args` and `kwargs`. Go encodes empty ones as null, and PHP as []."""
        kwargs = self.kwargs or {}
        if isinstance(kwargs, list):
            detail = "kwargs must be an object, got an array; send positional arguments in args"
            raise Problem(422, detail, "kwargs")
        return self.args or [], kwargs

    def options(self, job: str, key: str | None) -> dict[str, Any]:
        """Return the options of `Job.using` for a request with the Idempotency-Key `key`."""
        if isinstance(self.headers, tuple):
            self.headers = None
        options = {name: x for name, x in msgspec.structs.asdict(self).items() if x is not None}
        for name in ("job", "args", "kwargs"):
            options.pop(name, None)
        if not options and key is None:
            return options
        for name in filter(_RESERVED.fullmatch, self.headers or ()):
            raise Problem(422, f"the header {name!r} is reserved; use another name", "headers")
        if self.max_attempts == "endless":
            options["max_attempts"] = None
        for name in options.keys() & {"dedup_key", "limit_key"}:
            check_key(options[name], name)
        if self.dedup_key is not None:
            # A queue's dedup keys are shared with jobs that the caller must not read or suppress.
            options["dedup_key"] = key_digest(job, f"dedup {self.dedup_key}")
        if key is not None:
            if self.unique_key or self.dedup_key:  # A call that they skip would not record `key`.
                detail = "use only one of Idempotency-Key, unique_key and dedup_key"
                raise Problem(422, detail, IDEMPOTENCY_KEY)
            # The control character separates it from the unique keys of the application.
            options["dedup_key"] = key_digest(job, f"\0{check_key(key, IDEMPOTENCY_KEY)}")
            self.args, self.kwargs = self.arguments()  # All forms of empty ones have one digest.
            digest = _content_digest(job, self)
            options["headers"] = {**options.get("headers", {}), REQUEST_HEADER: digest}
        return options

    def is_delayed(self) -> bool:
        """Return whether the call, which has just been stored, is due in the future."""
        if (at := self.at) is None:
            return self.delay is not None and parse_duration(self.delay, "delay") > 0
        return (at.timestamp() if isinstance(at, datetime) else at) > SystemClock().time()


class NewJob(NewCall, kw_only=True):
    """The body of `POST /jobs`."""

    job: str


class NewCalls(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /calls`."""

    job: str
    calls: list[NewCall]

    def keys(self, key: str | None) -> list[str | None]:
        """Return a key for each call of a request with the Idempotency-Key `key`.

        The keys depend on all calls. Otherwise, a reused key would store only a part of them.
        """
        if key is None:
            return [None] * len(self.calls)
        digest = _content_digest(self.job, [check_key(key, IDEMPOTENCY_KEY), self.calls])
        return [f"{digest} {position}" for position in range(len(self.calls))]


def _content_digest(job: str, value: object) -> str:
    """Return a digest that ignores white space and the order of keys."""
    content = msgspec.json.decode(msgspec.json.encode(value))
    return key_digest(job, msgspec.json.encode(content, order="sorted").decode())


class Cancellation(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /jobs/ID/cancel`."""

    cleanup: bool = False


CANCELLATION: Final[Any] = Cancellation | _EmptyArray | None


async def read_json(request: Request, document: type[T], default: bytes = b"") -> T:
    """Decode the body, or `default` if it is empty. Raises Problem."""
    try:
        body = await read_body(request)
    except HTTPException as error:
        raise Problem(error.status_code, error.detail, "body") from None
    if BLOCKING in request.scope:  # A WSGI server passes on an incomplete body without an error.
        length = request.headers.get("content-length", "")
        if not body and "transfer-encoding" in request.headers:
            raise Problem(411, "this server cannot read a chunked body; send Content-Length")
        if re.fullmatch("[0-9]{1,18}", length) and len(body) < int(length):
            raise ClientDisconnect
    body = body or default
    try:
        msgspec.json.decode(body)  # refuses NaN, overflowing numbers and lone surrogates
        value = _decode_as_lists(body.decode())
        if body.count(b"[") + body.count(b"{") > _MAX_DEPTH:
            _check_depth([value])
    except RecursionError:
        raise Problem(400, f"the body must have at most {_MAX_DEPTH} levels", "body") from None
    except ValueError as error:
        detail = f"the body must be valid JSON in UTF-8: {error}"
        if "urlencoded" in request.headers.get("content-type", ""):  # Middleware can consume it.
            detail += '; send JSON with "Content-Type: application/json", not a form'
        raise Problem(400, detail, "body") from None
    try:
        return msgspec.json.decode(body, type=document)
    except msgspec.ValidationError as error:
        field = re.search(r"(?:field `|at `\$\.)([^`\[]+)", str(error))
        raise Problem(422, str(error), field[1] if field else "body") from None


def _values_of(pairs: list[tuple[str, object]]) -> list[object]:
    """Return the values of an object. Readers disagree about a repeated key, so it is refused."""
    members: dict[str, object] = {}
    for key, value in pairs:
        if key in members:
            raise ValueError(f"the key {short_repr(key)} occurs twice in one object")
        members[key] = value
    return [*members.values()]


_decode_as_lists = json.JSONDecoder(object_pairs_hook=_values_of).decode


def _check_depth(values: list[Any], remaining: int = _MAX_DEPTH) -> None:
    if nested := [each for each in values if type(each) is list]:
        if not remaining:
            raise RecursionError
        _check_depth([item for each in nested for item in each], remaining - 1)


def checked_put_options(job: AnyJob, call: Call) -> Mapping[str, Any]:
    """Decode the arguments as the worker will, and return the job's put options for them."""
    try:
        return job.put_options(*job.codec.decode(call))
    except (TypeError, InvalidPayload) as error:
        detail = str(error.args[0])
        named = re.search("argument '(.*?)'", detail)
        field = "kwargs" if call.kwargs and not call.args else "args"
        if named and named[1] in call.kwargs:
            field = f"kwargs.{named[1]}"
        raise Problem(422, detail, field) from None
    except LimitExceeded as error:
        raise Problem(422, str(error.args[0]), "args") from None
    except Exception:
        logging.getLogger("embedq.web").exception("job %r has rejected its arguments", job.name)
        detail = "a validator, or the limit_key or cost function, has failed; check the arguments"
        raise Problem(422, detail, "args") from None
