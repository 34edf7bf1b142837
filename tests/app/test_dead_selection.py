"""An empty selection never means every message."""

import asyncio

import pytest

from embedq import Broker, InvalidOption
from tests.cli.conftest import Command


def call(dead, method, *ids, **options):
    result = getattr(dead, method)(*ids, **options)
    return asyncio.run(result) if asyncio.iscoroutine(result) else result


def reject(queue, count):
    receipts = queue.put_many([b"order"] * count)
    for _ in receipts:
        queue.get(timeout=0).reject()
    return [receipt.id for receipt in receipts]


@pytest.mark.parametrize("role", ["host", "client"])
def test_redrive_and_purge_require_either_a_selection_or_all(location, role):
    with Broker(location, role="host") as host, Broker(location, role="client") as client:
        queue = (host if role == "host" else client).queue("orders")
        for method in ("purge", "apurge", "redrive", "aredrive"):
            first, *_ = reject(queue, 4)
            for ids, options in [
                ([], {}),
                ([], {"limit": 1}),
                ([], {"error": ""}),
                ([], {"reason": None, "all": False}),
                ([first], {"all": True}),
                ([], {"reason": "rejected", "all": True}),
            ]:
                with pytest.raises(InvalidOption) as caught:
                    call(queue.dead, method, *ids, **options)
                assert (caught.value.details["argument"], len(queue.dead)) == ("all", 4)
            call(queue.dead, method, first)
            call(queue.dead, method, all=True, limit=1)
            assert len(queue.dead) == 2
            call(queue.dead, method, all=True)
            assert len(queue.dead) == 0
            queue.purge()


def test_purge_of_a_whole_group_requires_all(path):
    with Broker(path) as broker:
        queue = broker.queue("orders")
        groups = ("mail", "search")
        for group in groups:
            assert queue.get_many(1, 0, group=group) == []  # creates the group
        receipts = queue.put_many([b"order"] * 3)
        for group in groups:
            for _ in receipts:
                queue.get(timeout=0, group=group).reject()
        with pytest.raises(InvalidOption, match="all=True"):
            queue.dead.purge(*[], group="mail")
        assert queue.dead.purge(receipts[0].id, group="mail") == 1
        assert queue.dead.purge(group="mail", all=True, limit=1) == 1
        assert (
            Command(path).json("dead", "purge", "orders", "--group", "mail", "--yes")["removed"]
            == 1
        )
        assert [letter.group for letter in queue.dead.list()] == ["search"] * 3
        assert len(queue.dead.redrive(group="search", limit=1)) == 1
        assert len(queue.dead.redrive(group="search", all=True)) == 2


def test_other_methods_do_nothing_without_ids(path):
    broker = Broker(path)  # it is not started, so no job runs
    job, queue = broker.job(lambda: None, name="job"), broker.queue("job")
    handles = [job.enqueue(), job.enqueue()]
    queue.get(timeout=0).reject()
    assert queue.cancel() == asyncio.run(queue.acancel()) == []
    assert broker.jobs.redrive([]) == broker.jobs.cancel([]) == broker.jobs.run_now([]) == []
    assert [handle.status().state for handle in handles] == ["failed", "queued"]
    broker.stop()
