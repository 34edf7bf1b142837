"""A kill is no crash of a network client's messages, even if the next host is elsewhere."""

from __future__ import annotations

import tempfile
from contextlib import ExitStack, closing

import pytest

from embedq import Broker
from embedq.envelope.lifecycle import Outcome
from tests.interop.host import hosting
from tests.interop.phpmq_client import PhpmqClient


@pytest.mark.parametrize("survives_a_host", [False, True])
def test_kill_on_postgres_counts_as_a_timeout(postgres_url, monkeypatch, survives_a_host):
    with ExitStack() as stack:

        def move_to_another_machine():
            folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))
            monkeypatch.setenv("XDG_RUNTIME_DIR", folder)

        move_to_another_machine()
        first_host = stack.enter_context(hosting(postgres_url)) if survives_a_host else None
        with (
            hosting(postgres_url, "phpmq://127.0.0.1:0") as process,
            closing(PhpmqClient(process.addresses[0])) as consumer,
            closing(PhpmqClient(process.addresses[0])) as producer,
        ):
            consumer.consume(b"q", 1)
            producer.publish(b"q", b"x")
            assert consumer.receive().content == b"x"
            if first_host is not None:
                first_host.kill()
                producer.publish(b"other", b"x")
                producer.consume(b"other", 1)
                assert producer.receive().id  # the listening process is now the host
            process.kill()
        move_to_another_machine()
        with Broker(postgres_url) as broker:
            queue = broker.queue("q")
            queue.get(timeout=60).reject("to read its attempts")
            (letter,) = queue.dead.list()
            assert queue.dead.show(letter.id).attempts[0].outcome == Outcome.TIMED_OUT
