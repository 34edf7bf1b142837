"""A page of the dashboard skips the messages of other queues, also in its first view."""

import pytest

import embedq.web
from embedq import Broker
from embedq.storage.read import browse
from tests.web.harness import TOKEN, Client


@pytest.fixture
def scanned(monkeypatch):
    """The number of seqs that each read of a page has examined."""
    scan_seqs, counts = browse.scan_seqs, []

    def counting(db, queues, after, *args, **options):
        seqs, end = scan_seqs(db, queues, after, *args, **options)
        counts.append(end - after)
        return seqs, end

    monkeypatch.setattr(browse, "scan_seqs", counting)
    return counts


def store_around_large_queue(location, *producers):
    """Run each producer three times, between the messages of another queue. Return the ids."""
    ids = []
    broker = Broker(location, durability="normal")
    for _ in range(3):
        for produce in producers:
            ids.append(produce(broker).id)
            broker.queue("large").put_many([b""] * 1000)
    broker.stop()  # saves the gaps
    return ids


def enqueue(broker, name):
    return broker.jobs.named(name, queue=name).enqueue()


def rows_of(location, url):
    with Broker(location) as broker:
        broker.stats()
        return Client(embedq.web.app(broker, token=TOKEN)).all_rows(url)


@pytest.mark.parametrize("tab", ["backlog", "all"])
def test_first_view_of_a_small_queue(location, scanned, tab):
    ids = store_around_large_queue(location, lambda broker: broker.queue("small").put(1))
    assert rows_of(location, f"/queue?name=small&tab={tab}") == ids
    assert 3 <= sum(scanned) < 100


def test_first_view_of_the_jobs_in_two_queues(location, scanned):
    ids = store_around_large_queue(
        location,
        lambda broker: enqueue(broker, "first"),
        lambda broker: enqueue(broker, "second"),
    )
    assert sorted(rows_of(location, "/jobs")) == sorted(ids)
    assert 6 <= sum(scanned) < 100
