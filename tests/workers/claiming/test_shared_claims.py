"""The threads of a pool share the request that settles their messages and claims the next."""

import threading
from collections import Counter

import pytest

from embedq.broker.dispositions import ACK
from embedq.workers.claiming.shared_claims import SharedClaims
from tests.polling import wait_until
from tests.reliability.interrupt_injection import interruptions
from tests.workers.conftest import TIMEOUT_S

THREADS = 8


def record_requests(env, monkeypatch, before=lambda pairs: None):
    """Return a list of the number of settlements and the limit of each later claim."""
    requests, send = [], env.backend.settle_and_claim

    def record(group, pairs, limit, **options):
        requests.append((len(pairs), limit))
        before(pairs)
        return send(group, pairs, limit, **options)

    monkeypatch.setattr(env.backend, "settle_and_claim", record)
    return requests


def test_threads_that_finish_during_a_request_share_the_next(env, monkeypatch):
    together, resume = threading.Barrier(THREADS), threading.Event()
    requests = record_requests(env, monkeypatch, lambda pairs: pairs and resume.wait(TIMEOUT_S))

    def handle(number):
        env.seen.append(number)
        together.wait(TIMEOUT_S)

    env.put(*[b"%d" % number for number in range(2 * THREADS)])
    shared = env.consume(handle, concurrency=THREADS, prefetch=1).pools[0]._shared
    env.until(lambda: sum(count for count, _ in requests) + len(shared._outcomes) == THREADS)
    assert (len(env.seen), env.group.acked) == (THREADS, 0)
    resume.set()
    env.until(env.drained)
    assert sorted(env.seen) == list(range(2 * THREADS))
    assert any(count == limit > 1 for count, limit in requests)


def test_job_that_finds_idle_threads_takes_one_request(env, monkeypatch):
    env.consume(env.seen.append, concurrency=THREADS, prefetch=1)
    env.until(lambda: len(env.group.waiters) == THREADS)
    requests = record_requests(env, monkeypatch)
    for count in range(1, 21):
        env.put(b"1")
        env.until(lambda: (env.group.acked, len(env.group.waiters)) == (count, THREADS))  # noqa: B023
    assert requests == [(1, 1)] * 20


@pytest.mark.parametrize("concurrency", [2, 3, 50])
def test_pool_has_no_more_uncommitted_messages_than_threads(env, concurrency):
    leased = []

    def handle(number):
        leased.append(len(env.group.leases))
        env.seen.append(number)

    env.put(*[b"%d" % number for number in range(600)])
    env.consume(handle, concurrency=concurrency, prefetch=1)
    env.until(env.drained)
    assert sorted(env.seen) == list(range(600))
    assert max(leased) <= concurrency


def test_handler_that_blocks_delays_no_other_message_or_outcome(env):
    resume = threading.Event()

    def handle(number):
        if number % 100 == 50:
            resume.wait(TIMEOUT_S)

    env.put(*[b"%d" % number for number in range(700)])
    env.consume(handle, concurrency=THREADS, prefetch=1)
    env.until(lambda: (env.group.acked, len(env.group.leases)) == (693, 7))
    resume.set()


def test_message_is_renewed_for_the_thread_that_runs_it(env):
    def handle(number, delivery):
        if env.backend is env.engine:
            check = delivery.lease.liveness_check
        else:
            check = env.backend.held_leases._renewed[delivery.lease]
        env.seen.append(check.__self__ is threading.current_thread())

    env.put(*[b"1"] * 300)
    env.consume(handle, concurrency=THREADS, prefetch=1)
    env.until(env.drained)
    assert env.seen == [True] * 300


class Pool:
    """The main thread and two others. Messages are numbers.

    The main thread finds a request in flight, or with `is_first` sends one that the others find.
    """

    def __init__(self, *, is_first):
        self.shared = SharedClaims(self)
        self.claimed, self.released, self.received, self.acked = [], [], [], set()
        self.threads = [
            threading.Thread(target=self.claim, args=[name], daemon=True) for name in ("a", "b")
        ]
        self.is_first, self.has_main_ended = is_first, False
        self.is_sending = threading.Event()

    def auto_renew(self, lease, alive):
        pass

    def send(self, settlements, limit):
        """Like a backend, this has no effect or returns its leases if it is interrupted."""
        if threading.current_thread() in self.threads and not self.is_sending.is_set():
            self.is_sending.set()
            wait_until(lambda: len(self.shared._outcomes) == 2 or self.has_main_ended)
        leases = list(range(len(self.claimed), len(self.claimed) + limit))
        acks = {lease for lease, how in settlements if how is ACK}
        releases = [lease for lease, how in settlements if how is not ACK]
        self.acked |= acks
        self.released += releases
        self.claimed += leases
        return leases

    def claim(self, name):
        self.received += self.shared.settle_and_claim(self.send, [(name, ACK)], 0.0)

    def run(self, interruption):
        if self.is_first:  # The others wait as if a request had just ended.
            self.is_sending.set()
            self.shared._is_sending = True
        for thread in self.threads:
            thread.start()
        wait_until(lambda: len(self.shared._outcomes) == 1 + self.is_first)
        with self.shared._lock:  # A thread reads the flag after it has added its outcome.
            self.shared._is_sending = not self.is_first
        was_interrupted = interruption.during(lambda: self.claim("main"))
        self.has_main_ended = True
        if "main" not in self.acked and self.is_first:  # It was interrupted before the call.
            self.claim("main")
        for thread in self.threads:
            thread.join(TIMEOUT_S)
            assert not thread.is_alive(), interruption.where
        return was_interrupted


@pytest.mark.parametrize("is_first", [True, False], ids=["sends", "waits"])
def test_interrupted_thread_blocks_no_other_and_keeps_no_message(is_first):
    for interruption in interruptions():
        pool = Pool(is_first=is_first)
        was_interrupted = pool.run(interruption)
        assert pool.acked >= {"a", "b"}, interruption.where
        assert len(pool.claimed) == len(pool.acked), interruption.where
        assert Counter(pool.received + pool.released) == Counter(pool.claimed), interruption.where
        if not was_interrupted:
            break
    assert interruption.number > 10
