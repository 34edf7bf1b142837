"""A client without a progress table starts a prefetched message only with the host's permit."""

import random
import threading
from collections import Counter

import pytest

from embedq import Delivery
from embedq.broker.dispositions import UNSTARTED
from embedq.ipc import protocol
from embedq.ipc.client.handles import RemoteLease
from embedq.ipc.host import permits
from embedq.workers.claiming import permit_window
from tests.workers.conftest import consumer_env
from tests.workers.prefetching import BLOCKED, TOTAL, consumer, deterministic_sizes

__all__ = ["consumer", "deterministic_sizes"]  # fixtures


@pytest.fixture
def env(tmp_path, monkeypatch):
    monkeypatch.setattr(permit_window, "WINDOW_S", 1e6)
    monkeypatch.setattr(permit_window, "WINDOW_MAX", 2)
    monkeypatch.setattr(permits, "REPORT_TIMEOUT_S", 20)
    with consumer_env("remote", tmp_path) as made:
        yield made


def session_of(env):
    (session,) = env.server._sessions.by_token.values()
    return session


def counted_as_running(env, consumer):
    env.backend.admin.queues()  # follows the client's reports
    leases = list(env.group.leases.values())
    return sorted(lease.seq - consumer.first for lease in leases if lease.outcome is None)


@pytest.mark.parametrize("window", [1, 2])
def test_lost_client_costs_an_attempt_only_for_its_permits(env, consumer, monkeypatch, window):
    monkeypatch.setattr(permit_window, "WINDOW_MAX", window)
    consumer.start_prefetched()
    uncertain = counted_as_running(env, consumer)
    assert BLOCKED in uncertain
    assert set(uncertain) <= set(range(BLOCKED - window + 1, BLOCKED + 2 * window))
    drop = env.server._sessions.drop
    env.server._loop.call_soon_threadsafe(drop, session_of(env), "too_slow", "simulated")
    env.until(lambda: not env.group.leases)
    rest = env.engine.claim(env.group, 1)
    attempts = {}
    while rest:
        attempts[rest[0].seq - consumer.first] = rest[0].attempt
        env.engine.ack(*rest)
        rest = env.engine.claim(env.group, 1)
    assert attempts == {n: 1 + (n in uncertain) for n in range(uncertain[0], TOTAL)}


@pytest.mark.slow
def test_no_handler_starts_without_a_permit(env, monkeypatch):
    """Any number of reports can be lost in a crash, so the host must know of a start before."""
    rng, problems, handled = random.Random(1), [], Counter()

    def handle(number: int, delivery: Delivery):
        handled[number] += 1
        lease = env.group.leases.get(delivery.lease.seq)
        if lease is None or (lease.prefetched_by and lease.outcome is not None):
            problems.append(number)

    first = env.engine.put_many(env.queue, [b"%d" % n for n in range(600)], 2)[0]
    env.consume(handle, concurrency=3, **env.prefetching)
    cancelled = []
    while not env.drained():
        action, ahead = rng.random(), len(handled) + rng.randrange(8)
        if action < 0.5:
            env.engine.admin.stats()
        elif action < 0.8:
            cancelled += [seq - first for seq in env.engine.cancel(env.queue, first + ahead)]
        else:
            env.engine.recalls.recall(env.queue.id)
        threading.Event().wait(rng.random() / 200)
    assert session_of(env).reported is not None
    assert problems == []
    assert handled + Counter(cancelled) == Counter(range(600))


def test_cancel_between_the_check_and_the_permit_prevents_the_start(env, consumer, monkeypatch):
    consumer.start_prefetched()
    use_permit, seq, cancelled = RemoteLease.use_permit, consumer.first + BLOCKED + 1, []

    def cancel_first(lease):
        if lease.seq == seq:
            cancelled.extend(env.engine.cancel(env.queue, seq))
        return use_permit(lease)

    monkeypatch.setattr(RemoteLease, "use_permit", cancel_first)
    assert consumer.finish() == [n for n in range(TOTAL) if n != BLOCKED + 1]
    assert cancelled == [seq]


def test_message_with_a_permit_counts_as_running_without_a_report(env, consumer, monkeypatch):
    consumer.start_prefetched()
    assert BLOCKED + 1 in counted_as_running(env, consumer)
    asked = []
    monkeypatch.setattr(permits, "REPORT_TIMEOUT_S", 0.01)
    monkeypatch.setattr(env.backend.reporter, "answer", asked.append)
    for _ in range(3):
        assert env.engine.cancel(env.queue, consumer.first + BLOCKED + 1) == []
    env.backend.admin.queues()
    assert len(asked) == 1  # later calls do not wait again
    assert consumer.finish() == list(range(TOTAL))


def test_host_that_stops_releases_the_messages_without_a_permit(env, consumer):
    consumer.start_prefetched()
    uncertain = counted_as_running(env, consumer)
    unstarted = [each for each in env.group.leases.values() if each.outcome is UNSTARTED]
    env.server.stop()
    assert unstarted
    assert not env.server.surviving_leases.intersection(unstarted)
    assert {each.seq - consumer.first for each in env.server.surviving_leases} >= set(uncertain)
    env.backend.close()


def test_last_attempt_is_withheld_despite_an_explicit_prefetch(consumer):
    consumer.start(lambda n: {"max_attempts": 1} if n == BLOCKED else {}, prefetch=50)
    assert consumer.finish() == list(range(TOTAL))
    assert [n for n, leased in consumer.leased.items() if BLOCKED in leased] == [BLOCKED]
    assert consumer.most_leased > 1


@pytest.mark.parametrize("every", [1, 3])
def test_claims_of_withheld_messages_become_rare(env, consumer, monkeypatch, every):
    claims, build = [], env.backend._build_claim
    monkeypatch.setattr(
        env.backend, "_build_claim", lambda *a, **k: claims.append(k["permits"]) or build(*a, **k)
    )
    consumer.start(lambda n: {} if n % every else {"unique_key": str(n)})
    assert consumer.finish() == list(range(TOTAL))
    assert 0 < sum(each is not None for each in claims) <= 6


def test_client_does_not_prefetch_by_default(consumer):
    consumer.start(prefetch=None)
    assert consumer.finish() == list(range(TOTAL))
    assert consumer.most_leased == 1


def test_report_cannot_change_the_leases_of_an_ordinary_claim(env):
    env.put(b"1")
    group = env.backend.group(env.backend.declare("orders", {}))
    (lease,) = env.backend.wait_claim(group)
    ack = protocol.WireDisposition(group.id, lease.seq, lease.counter)
    response = env.backend._connection.request(
        lambda n, _: protocol.Report(n, [ack], [lease.counter], [lease.counter])
    )
    assert response.count == 0
    assert env.backend.admin.group_stats("orders", "default").leased == 1
