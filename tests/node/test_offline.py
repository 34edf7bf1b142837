"""Read-only calls on a stopped broker."""

import pytest

from embedq import Broker, GroupNotFound, NotRunning


@pytest.mark.parametrize("in_memory", [False, True])
def test_reads_work_and_writes_are_refused(path, in_memory):
    with Broker(":memory:" if in_memory else path, redact=["secret"]) as broker:
        orders = broker.queue("orders", max_attempts=2)
        rejected = orders.put("a", headers={"token": "secret"})
        orders.get().reject()
        orders.put("b", delay="1h")
        letters, messages = orders.dead.list(), orders.peek()
    assert orders.dead.list() == letters == [orders.dead.show(rejected.id)]
    assert orders.peek() == messages
    assert (len(orders.dead), orders.stats().length, orders.groups[0].stats().delayed) == (1, 1, 1)
    assert (orders.policy.max_attempts, orders.paused) == (2, False)
    assert [queue.name for queue in broker.queues] == ["orders"]
    assert broker.stats().queue("orders").dead == 1
    with pytest.raises(GroupNotFound):
        orders.group("missing").stats()
    for write in (
        lambda: orders.put("c"),
        orders.purge,
        lambda: orders.dead.redrive(all=True),
        lambda: orders.dead.purge(all=True),
    ):
        with pytest.raises(NotRunning):
            write()


def test_reads_do_not_lock_the_database_and_see_the_next_host(path):
    with Broker(path) as broker:
        orders = broker.queue("orders")
    assert orders.stats().length == 0
    with Broker(path, role="host") as successor:
        successor.queue("orders").put(1)
        assert orders.stats().length == 1


def test_job_results_are_readable_after_a_burst(path):
    broker = Broker(path)

    @broker.job(name="double")
    def double(number: int) -> int:
        return 2 * number

    handle = double.enqueue(21)
    broker.run(burst=True)
    assert (handle.result(), handle.status().state) == (42, "succeeded")
    assert [job.id for job in broker.jobs.list()] == [handle.id]
