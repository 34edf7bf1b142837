"""What a client has asked: what the host may forget, what the next host is asked again."""

from __future__ import annotations

import pytest

from embedq.errors import QueueNotFound
from embedq.ipc import protocol
from embedq.ipc.client.connection import PendingRequest, RequestTable, result_of


def ask(ledger: RequestTable, body: bytes = b"x", *, repeat: bool = True) -> PendingRequest:
    seen = ledger.watermark
    n = ledger.next_number()
    asked = PendingRequest(
        n, protocol.Put(n, 1, 0, [body], seen), lambda _: None, idempotent=repeat
    )
    ledger.add(asked)
    return asked


def test_watermark_excludes_the_new_request() -> None:
    ledger = RequestTable()
    for n in range(1, 4):
        asked = ask(ledger)
        assert asked.frame.seen == n - 1  # type: ignore[attr-defined]
        ledger.pop(asked.n)


def test_watermark_stops_before_the_oldest_pending_request() -> None:
    ledger = RequestTable()
    first, second, third = ask(ledger), ask(ledger), ask(ledger)
    ledger.pop(second.n)
    assert ledger.watermark == 0
    ledger.pop(first.n)
    assert ledger.watermark == 2
    ledger.pop(third.n)
    assert (ledger.watermark, len(ledger)) == (3, 0)


def test_request_is_popped_once() -> None:
    ledger = RequestTable()
    asked = ask(ledger)
    assert ledger.pop(asked.n) is asked
    assert ledger.pop(asked.n) is None


def test_requests_are_resent_in_order_after_new_frames() -> None:
    ledger = RequestTable()
    first, second = ask(ledger), ask(ledger)
    assert ledger.next_message() == [first.frame, second.frame]
    assert ledger.pop_non_idempotent() == []
    ledger.begin_resend()
    ledger.outbox.append(protocol.Subscribe(["dead"]))
    third = ask(ledger)  # from another thread
    ledger.resend()
    assert ledger.next_message() == [
        protocol.Subscribe(["dead"]),
        third.frame,
        first.frame,
        second.frame,
    ]


def test_non_idempotent_request_fails_only_if_it_was_sent() -> None:
    ledger = RequestTable()
    sent = ask(ledger, repeat=False)
    ledger.next_message()
    waits = ask(ledger, repeat=False)
    assert ledger.pop_non_idempotent() == [sent]
    ledger.begin_resend()
    ledger.resend()
    assert ledger.next_message() == [waits.frame]


def test_cancellation_is_resent_to_the_next_host() -> None:
    ledger = RequestTable()
    asked = ask(ledger)
    ledger.next_message()
    ledger.cancel(asked.n)
    assert ledger.next_message() == [protocol.Cancel(asked.n)]
    for _ in range(2):
        ledger.pop_non_idempotent()
        ledger.begin_resend()
        ledger.resend()
        assert ledger.next_message() == [asked.frame, protocol.Cancel(asked.n)]


def test_cancelling_a_completed_request_does_nothing() -> None:
    ledger = RequestTable()
    asked = ask(ledger)
    ledger.next_message()
    ledger.pop(asked.n)
    ledger.cancel(asked.n)
    assert not ledger.outbox


def test_batches_are_limited_by_size_and_count() -> None:
    ledger = RequestTable()
    large = ask(ledger, b"x" * (3 << 20))
    small = [ask(ledger) for _ in range(1_500)]
    assert ledger.next_message() == [large.frame]
    assert len(ledger.next_message()) == 1_000
    assert ledger.next_message()[-1] == small[-1].frame
    assert all(asked.sent for asked in small)


def test_result_of_returns_or_raises() -> None:
    ledger = RequestTable()
    asked = ask(ledger)
    asked.response = protocol.PutResult(1, 5)
    assert result_of(asked) == protocol.PutResult(1, 5)
    asked.response = protocol.ErrorResponse(1, "queue_not_found", "there is none")
    with pytest.raises(QueueNotFound, match="there is none"):
        result_of(asked)
    asked.error = KeyError("first")
    with pytest.raises(KeyError):
        result_of(asked)


def test_waiting_claim_does_not_hold_back_the_watermark():
    ledger = RequestTable()
    n = ledger.next_number()
    ledger.add(
        PendingRequest(
            n, protocol.SettleAndClaim(n, [], 1, 1, None), lambda _: None, idempotent=True
        )
    )
    put = ask(ledger)
    assert ledger.watermark == put.n - 1
    ledger.pop(put.n)
    assert ledger.watermark == put.n
