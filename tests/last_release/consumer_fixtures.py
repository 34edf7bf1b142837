"""Replaces `tests/workers/conftest.py` of the last release, and uses only the public API."""

from contextlib import ExitStack

import msgspec
import pytest

from embedq import Broker, RetryPolicy
from tests.polling import wait_until
from tests.processes import TIMEOUT_S  # noqa: F401 (the tests import it from here)

AT_ONCE = RetryPolicy(base=0, cap=0)
TEXT, JSON = 1, 2


class ConsumerEnv:
    """An "orders" queue of `host`, whose consumers run in `worker`. Both can be one broker."""

    def __init__(self, host, worker):
        self._host, self._worker = host, worker
        self._orders = host.queue("orders")
        self._orders.group("default")
        self._events = []
        for broker in {host, worker}:
            broker.on("*", self._events.append)
        self.seen = []

    @property
    def queue(self):
        return self._orders.stats()

    @property
    def group(self):
        return self.queue.group("default")

    def consume(self, function, **options):
        """Start a consumer that retries immediately unless `retry` is given."""
        orders = self._worker.queue("orders", options.pop("type", None))
        orders.consumer(**{"retry": AT_ONCE, **options})(function)

    def put(self, *bodies, kind=JSON):
        """Put bodies that are already encoded."""
        convert = {JSON: msgspec.Raw, TEXT: bytes.decode}.get(kind, bytes)
        self._orders.put_many(map(convert, bodies))

    def until(self, condition, what=""):
        wait_until(condition)

    def drained(self):
        group = self.group
        return not group.waiting and not group.leased

    def dead(self):
        return list(self._orders.dead.list(limit=1000))

    def attempts(self):
        """Return the attempts of the only dead letter."""
        (dead_letter,) = self.dead()
        return list(dead_letter.attempts)

    def count(self, event):
        return sum(notice.name == event for notice in list(self._events))


@pytest.fixture(params=["host", "client", pytest.param("postgres", marks=pytest.mark.system)])
def env(request, path):
    if request.param == "postgres":
        location = request.getfixturevalue("postgres_url")
    else:
        location = path if request.param == "client" else ":memory:"
    with ExitStack() as stack:
        host = worker = stack.enter_context(Broker(location, role="host"))
        if request.param == "client":
            worker = stack.enter_context(Broker(location, role="client"))
        yield ConsumerEnv(host, worker)
