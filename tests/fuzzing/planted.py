"""Planted faults that the fuzzer must detect. Run them in a dedicated process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from embedq.net.access import Access
from embedq_transports.mmqp import session as mmqp_session
from embedq_transports.mmqp.answers import encode_records
from embedq_transports.mmqp.requests import Send
from embedq_transports.mmqp.session import MmqpSession
from embedq_transports.phpmq.session import PhpmqSession
from embedq_transports.sspq import session as sspq_session
from embedq_transports.sspq.wire import ServerWire, WireLimits, encode
from tests.fuzzing import harness
from tests.fuzzing.campaign import campaign


class Fault(NamedTuple):
    """Replacing `owner.name` must make a campaign report a problem that contains `expected`."""

    protocol: str
    owner: Any
    name: str
    replacement: Any
    expected: str


def _cannot_confirm(session: Any) -> None:
    session._held.ack()
    session._held = None


def _drop_publish(session: Any, event: Any, publish: Any = PhpmqSession._publish) -> None:
    if not event.content.endswith(b"World"):
        publish(session, event)


def _drop_put(session: Any, event: Any, put: Any = MmqpSession._put) -> None:
    if event.body != b"hello4":
        put(session, event)


def _swap_body(session: Any, event: Any, put: Any = MmqpSession._put) -> None:
    put(session, Send(event.queue, b"p2", event.group) if event.body == b"p1" else event)


def _close_early(session: Any) -> None:
    session._finish("end")


def _omit_record(records: Any, **how: bool) -> bytes:
    return encode_records(list(records)[:-1], **how)


def _omit_error(_code: Any, _detail: str = "") -> bytes:
    return b""


def _ignore_eof(_session: Any) -> bool:
    return True


def _keep_leases(access: Any) -> None:
    access.is_closed = True
    access.end_subscriptions()


def _unlimited(wire: Any, _limits: Any, init: Any = ServerWire.__init__) -> None:
    init(wire, WireLimits(1 << 32))


def _truncate(packet: Any) -> bytes:
    return encode(packet)[:-1]


FAULTS: Final = {
    "a session raises": Fault(
        "sspq", sspq_session.SspqSession, "_confirm", _cannot_confirm, "'defect'"
    ),
    "a parser has no limit": Fault("sspq", ServerWire, "__init__", _unlimited, "the parser keeps"),
    "a response is truncated": Fault(
        "sspq", sspq_session, "encode", _truncate, "is answered with"
    ),
    "a publish is dropped": Fault("phpmq", PhpmqSession, "_publish", _drop_publish, "are stored"),
    "a confirmed put is lost": Fault("mmqp", MmqpSession, "_put", _drop_put, "are stored"),
    "a body is replaced": Fault("mmqp", MmqpSession, "_put", _swap_body, "differ from those sent"),
    "a session closes too early": Fault(
        "mmqp", MmqpSession, "_idle", _close_early, "although more follow"
    ),
    "a record is left out": Fault(
        "mmqp", mmqp_session, "encode_records", _omit_record, "neither stored nor delivered"
    ),
    "an error is omitted": Fault(
        "mmqp", mmqp_session, "encode_error", _omit_error, "gets no error response"
    ),
    "EOF is ignored": Fault("mmqp", MmqpSession, "ended", _ignore_eof, "hangs"),
    "a message stays held": Fault("phpmq", Access, "close", _keep_leases, "is still held"),
}


@contextmanager
def planted(fault: Fault) -> Iterator[None]:
    """Plant a fault and shorten the timeouts that it runs into."""
    original = getattr(fault.owner, fault.name)
    timeouts = harness.HANG_TIMEOUT_S, harness.RELEASE_TIMEOUT_S
    setattr(fault.owner, fault.name, fault.replacement)
    harness.HANG_TIMEOUT_S = harness.RELEASE_TIMEOUT_S = 1.0
    try:
        yield
    finally:
        setattr(fault.owner, fault.name, original)
        harness.HANG_TIMEOUT_S, harness.RELEASE_TIMEOUT_S = timeouts


def missing(name: str, count: int = 1_200, seed: int = 7) -> list[str]:
    """Return an empty list if a campaign detects the fault, otherwise what it reported."""
    fault = FAULTS[name]
    with planted(fault):
        report = campaign(fault.protocol, count, seed, max_problems=1)
    is_found = any(fault.expected in problem for problem in report.problems)
    return [] if is_found else report.problems or ["nothing"]
