"""A stopped broker keeps no file open or mapped, which on Windows would prevent its deletion."""

import shutil
import sys
from pathlib import Path

import pytest

from embedq import Broker
from embedq.workers.claiming.prefetch import PrefetchBuffer


@pytest.mark.parametrize("pool", ["thread", "asyncio"])
@pytest.mark.parametrize("role", ["host", "client"])
def test_folder_can_be_deleted_after_prefetching(tmp_path, monkeypatch, paused_gc, role, pool):
    def fill(self, *arguments, original=PrefetchBuffer.fill):
        fills.append(None)
        original(self, *arguments)

    def add(number):
        return number + 1

    async def add_async(number):
        return number + 1

    fills = []
    monkeypatch.setattr(PrefetchBuffer, "fill", fill)
    folder = tmp_path / "data"
    folder.mkdir()
    host = Broker(folder / "q.db", role="host", durability="normal")
    client = Broker(folder / "q.db", role="client")
    consumer = host if role == "host" else client
    job = consumer.job(add if pool == "thread" else add_async, name="add")
    with host:
        host.wait_until_served()
        with client:
            while not fills:
                consumer.jobs.enqueue_many(map(job.call, range(100)))
                consumer.join(60)
    if sys.platform == "linux":
        assert str(folder) not in Path("/proc/self/maps").read_text()
    shutil.rmtree(folder)
