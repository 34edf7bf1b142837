"""Fixtures for a consumer that blocks in the middle of a prefetched claim."""

import asyncio
import threading

import pytest

from embedq import Delivery
from embedq.message import Draft
from tests.workers.claim_sizes import make_claim_sizes_deterministic
from tests.workers.conftest import TIMEOUT_S, consumer_env

TOTAL = 60
#: The handler blocks at this message, which is in the middle of a prefetched claim.
BLOCKED = 10
JSON = 2


@pytest.fixture(autouse=True)
def deterministic_sizes(monkeypatch):
    make_claim_sizes_deterministic(monkeypatch)


@pytest.fixture(
    params=["host", *(pytest.param(each, marks=pytest.mark.slow) for each in ("client", "remote"))]
)
def env(request, tmp_path):
    with consumer_env(request.param, tmp_path) as made:
        yield made


class Consumer:
    """Records each call and the messages that were leased at that time."""

    def __init__(self, env, kind):
        self.env, self.kind = env, kind
        self.seen, self.attempts, self.leased = [], set(), {}
        self.resume = threading.Event()
        self.fails = None

    def record(self, number, delivery):
        self.leased[number] = sorted(seq - self.first for seq in list(self.env.group.leases))
        self.attempts.add(delivery.attempt)
        self.seen.append(number)
        if number == self.fails:
            raise ValueError(number)
        return number == BLOCKED

    def thread(self, number: int, delivery: Delivery):
        if self.record(number, delivery):
            self.resume.wait(TIMEOUT_S)

    async def task(self, number: int, delivery: Delivery):
        if self.record(number, delivery):
            await asyncio.to_thread(self.resume.wait, TIMEOUT_S)

    def put(self, numbers, options=lambda _: {}):
        drafts = [Draft(b"%d" % number, JSON, **options(number)) for number in numbers]
        return self.env.engine.put_drafts(self.env.queue, drafts)[0].seq

    def start(self, put_options=lambda _: {}, **options):
        self.first = self.put(range(TOTAL), put_options)
        options = self.env.prefetching | options
        self.manager = self.env.consume(getattr(self, self.kind), **options)
        self.env.until(lambda: BLOCKED in self.seen)

    def start_prefetched(self, *args, **options):
        self.start(*args, **options)
        assert BLOCKED + 3 in self.leased[BLOCKED]

    def pass_deadline(self):
        (buffer,) = self.manager._prefetcher._buffers
        buffer.deadline = 1e-9

    def finish(self):
        self.env.backend.admin.queues()  # a remote client receives a recall before this response
        self.resume.set()
        self.env.until(self.env.drained)
        return self.seen

    @property
    def most_leased(self):
        return max(map(len, self.leased.values()))


@pytest.fixture(params=["thread", "task"])
def consumer(request, env):
    made = Consumer(env, request.param)
    yield made
    made.resume.set()
