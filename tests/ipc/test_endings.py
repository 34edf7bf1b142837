"""How a delivery ended says the same to the host as it would have in its own process."""

from __future__ import annotations

import pytest

from embedq.broker.dispositions import ACK, RELEASED, RELEASED_TO_TAIL, Disposition, Nack, Rejected
from embedq.broker.state import Lease
from embedq.ipc import protocol
from embedq.ipc.client.handles import RemoteGroup, RemoteLease
from embedq.ipc.protocol import (
    ProtocolError,
    WireDisposition,
    disposition_from_wire,
    disposition_to_wire,
)
from embedq.lifecycle import Outcome, Reason
from embedq.message import ErrorInfo
from tests.ipc.told import queue, wire_lease

ERROR = ErrorInfo("ValueError", "the password is hunter2", "line 1\nline 2")


@pytest.fixture
def lease() -> Lease:
    group: RemoteGroup = queue().groups[0]
    return RemoteLease(group, wire_lease(), 0.0)


@pytest.mark.parametrize(
    "ending",
    [
        ACK,
        RELEASED,
        RELEASED_TO_TAIL,
        Nack(ERROR, tail=True),
        Nack(ERROR, 1.5, Outcome.TIMED_OUT),
        Nack(),
        Rejected(Reason.EXPIRED, "too late", ERROR, "handler", Outcome.EXPIRED),
        Rejected(detail="no"),
    ],
    ids=repr,
)
def test_disposition_round_trips(lease: Lease, ending: Disposition) -> None:
    asked = protocol.SettleAndClaim(1, [disposition_to_wire(lease, ending, None)])
    (request,) = protocol.decode_requests(protocol.encode([asked]))
    assert isinstance(request, protocol.SettleAndClaim)
    assert disposition_from_wire(request.endings[0]) == ending


def test_errors_are_redacted_before_they_are_sent(lease: Lease) -> None:
    told = disposition_to_wire(lease, Nack(ERROR), lambda text: text.replace("hunter2", "***"))
    assert told.error is not None
    assert b"hunter2" not in told.error


@pytest.mark.parametrize(
    "told",
    [
        WireDisposition(1, 1, 1, 9),
        WireDisposition(1, 1, 1, 1, outcome=77),
        WireDisposition(1, 1, 1, 2, reason="boredom"),
        WireDisposition(1, 1, 1, 1, error=b"\xc1"),
    ],
)
def test_invalid_disposition_is_rejected(told: WireDisposition) -> None:
    with pytest.raises(ProtocolError):
        disposition_from_wire(told)
