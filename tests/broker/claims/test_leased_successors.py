"""A failed lease releases the later leases of its ordering key, at a linear cost."""

import pytest

from embedq.broker.dispositions import Nack
from embedq.broker.host import open_engine
from embedq.broker.state import Lease
from embedq.message import Draft

FAILED = Nack(None, 3600.0)


@pytest.fixture
def engine(location):
    with open_engine(location, maintenance=False) as engine:
        yield engine


def claim_successors(engine, leases, count):
    tails = [(lease.seq, lease.counter, count) for lease in leases]
    return engine.settle_and_claim(leases[0].group, (), count * len(tails), tails=tails).leases


def claim_heads(engine, keys, per_key):
    queue = engine.queue("orders")
    group = engine.group(queue)
    engine.put_drafts(queue, [Draft(b"", ordering_key=str(n)) for n in range(keys)] * per_key)
    return engine.claim(group, keys)


@pytest.mark.parametrize(("keys", "per_key", "step"), [(50, 2, 1), (1, 100, -1)])
def test_failed_batch_examines_each_lease_a_few_times(engine, monkeypatch, keys, per_key, step):
    leases = claim_heads(engine, keys, per_key)
    leases = [*leases, *claim_successors(engine, leases, per_key - 1)]
    assert len(leases) == 100
    examined, get_key = [], Lease.key.fget

    def counted_key(lease):
        examined.append(lease)
        return get_key(lease)

    monkeypatch.setattr(Lease, "key", property(counted_key))
    engine.settle([(lease, FAILED) for lease in leases[::step]])
    assert not leases[0].group.leases
    assert len(examined) < 10 * len(leases)


def test_failure_releases_successors_that_were_claimed_after_an_earlier_failure(engine):
    first, second, third = claim_heads(engine, 3, 3)
    _, acked, unaffected = claim_successors(engine, [first, second, third], 1)
    engine.settle([(first, FAILED)])
    assert claim_successors(engine, [acked], 1)
    engine.ack(acked)
    engine.settle([(second, FAILED)])
    assert set(first.group.leases.values()) == {third, unaffected}
