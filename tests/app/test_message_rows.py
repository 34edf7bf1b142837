"""Conversion of stored rows to the messages that Queue.peek returns."""

from embedq.app.queue import message_from_row
from embedq.envelope.ids import MessageIds
from embedq.storage.rows import Stored

IDS = MessageIds(bytes(16))
ROW = Stored(7, 1, 1000, 2, 0, 5, 2000, 3000, "key", 4, b"\x81\xa1a\xa1b", b"5")


def test_every_field_of_a_row_is_in_the_message() -> None:
    message = message_from_row(IDS, "orders", ROW)
    assert (message.id, message.seq, message.queue) == (IDS.encode(7), 7, "orders")
    assert (message.body, message.kind, message.headers) == (b"5", 2, {"a": "b"})
    assert (message.put_at_ms, message.available_at_ms, message.expires_at_ms) == (
        1000,
        2000,
        3000,
    )
    assert (message.priority, message.ordering_key, message.max_attempts) == (5, "key", 4)


def test_corrupt_headers_do_not_hide_the_message(caplog) -> None:
    for damaged in (b"\xff\xff", b"", b"\x05"):
        assert message_from_row(IDS, "orders", ROW._replace(headers=damaged)).headers is None
    assert "headers of message 7" in caplog.text
    assert message_from_row(IDS, "orders", ROW._replace(headers=None)).headers is None
