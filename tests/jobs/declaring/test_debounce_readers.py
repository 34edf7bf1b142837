"""What other consumer groups and range scans see of debounced calls."""

import pytest

import embedq
from embedq import Broker, RetryPolicy
from embedq.broker.maintenance.maintenance import SaveCounts
from embedq.storage.read import scan
from embedq.testing import Sandbox


@pytest.fixture
def sandbox(sandbox_storage):
    with Sandbox() as opened:
        yield opened


def replaceable(broker):
    """Return the seqs of the replaceable calls, as a stream finds them."""
    read = broker.holder.backend.reader.read
    info = read(scan.scan_info, "messages")
    if not info.debounced:
        return []
    assert [info.retain_ms[queue] for queue in info.debounced] == [86_400_000]
    request = scan.ScanRequest(
        "messages", info.debounced, 0, info.extent.head, (), states=(scan.REPLACEABLE,)
    )
    return list(map(int, read(scan.read, request).numbers["position"].split()))


@pytest.mark.parametrize("ending", ["result", "retry", "wait"])
def test_call_is_replaceable_until_its_first_run_has_ended(sandbox, ending):
    broker, while_running = Broker("app.db"), []

    @broker.job(retain="1d", retry=RetryPolicy(base="1h", jitter="none"))
    def job(revision):
        while_running.append(replaceable(broker))
        if ending == "retry":
            raise OSError
        if ending == "wait":
            embedq.sleep("pause", "1h")

    job.using(delay="1h").enqueue(0)
    job.using(unique_key="doc", delay="1h").enqueue(1)
    assert replaceable(broker) == []  # the queue has had no debounced call
    job.using(unique_key="doc", debounce="5s").enqueue(2)
    assert replaceable(broker) == [2]
    sandbox.advance("6s")
    assert (while_running, replaceable(broker)) == ([[2]], [])


def test_call_that_another_group_has_received_keeps_its_arguments(sandbox):
    broker = Broker("app.db")
    job = broker.job(lambda revision: revision, name="job")
    debounced, engine = job.using(unique_key="doc", debounce="5s"), broker.holder.backend
    engine.group(engine.queue("job"))
    engine.group(engine.queue("job"), "audit")
    first = debounced.enqueue(1)
    engine.clock.advance(6)
    broker.queue("job").get(timeout=0, group="audit").ack()
    engine.writer.run(SaveCounts(engine, exact=False))
    # Maintenance deletes the deliveries below a floor.
    engine.store._query_writer(lambda db: db.execute("DELETE FROM delivery").rowcount)
    second = debounced.enqueue(2)
    assert (first.status().args, second.status().args) == ([1], [2])


def test_new_group_does_not_prevent_the_replacement_of_a_delayed_call(sandbox):
    broker = Broker("app.db")
    job = broker.job(lambda revision: revision, name="job")
    debounced, engine = job.using(unique_key="doc", debounce="5s"), broker.holder.backend
    first = debounced.enqueue(1)
    engine.admin.feed_register("job", "lake", "end")
    assert debounced.enqueue(2).id == first.id
