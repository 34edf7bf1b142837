"""The read-only commands print the same over TCP as from the file."""

import re

import pytest

from embedq import Broker
from embedq.storage.read import browse
from tests.ipc.tcp import free_port, make_keys


def without_times(value):
    if isinstance(value, dict):
        return {
            k: without_times(v)
            for k, v in value.items()
            if k not in {"at", "oldest_s", "overdue_s"}
        }
    if isinstance(value, str):
        return re.sub(r" \(in [\dhms ]+\)", "", value)
    return list(map(without_times, value)) if isinstance(value, list) else value


@pytest.mark.slow
def test_output_equals_that_of_the_local_command(embedq, tmp_path, monkeypatch):
    monkeypatch.setenv("EMBEDQ_KEYS", str(make_keys(tmp_path / "keys", "ada")))
    monkeypatch.setattr(browse, "PAGE_BYTES", 1)  # one row per response
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    with Broker(embedq.db, endpoint=endpoint) as broker:
        broker.wait_until_served()
        orders = broker.queue("orders", lease="1h")
        orders.put_many(list(range(30)))
        for _ in range(3):
            orders.get(0).reject("invalid")
        orders.get(0).nack(delay="1h")
        held = orders.get(0)
        job = broker.schedule(every="365d", args=[1])(broker.job(abs, name="abs"))
        handle = job.using(delay="1h").enqueue(-1)
        assert len(broker.jobs.schedules()) == 1
        # Otherwise, the host could store the consecutive failures between two commands.
        broker.backend.local_engine.history.save()
        for command in (
            "stats",
            "stats orders",
            "queues",
            "peek orders --count 25",
            "peek orders --after 28",
            "dead list",
            "dead list orders --limit 1 --after 1",
            "dead show orders 2",
            "jobs list",
            "jobs list --search abs --since 1h",
            "jobs list --name ab",
            "jobs count",
            f"jobs show {handle.id}",
            f"jobs show {handle.id[-8:]}",
            "schedules list",
        ):
            words = command.split()
            remote = embedq.json(*words, "--db", endpoint)
            assert without_times(remote) == without_times(embedq.json(*words)), command
            assert embedq.ok(*words, "--db", endpoint)
        for command in ("stats missing", "peek missing", "dead list missing", "jobs show 1"):
            words = command.split()
            assert embedq.error(*words, "--db", endpoint) == embedq.error(*words)
        assert embedq.json("jobs", "run-now", "--name", "abs", "--db", endpoint)["changed"]
        assert handle.result(60) == 1
        held.ack()
