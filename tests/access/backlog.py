"""A worker with one thread that is held between finished and unstarted prefetched jobs.

As a program, it serves the database that its argument names, and prints its jobs as JSON.
"""

import json
import sys
import threading
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from embedq import Broker
from embedq.access.status_reader import open_reader
from embedq.support.database_url import is_postgres_url
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.workers.claim_sizes import make_claim_sizes_deterministic

QUEUE = "work"
JOBS = 30


class Backlog(NamedTuple):
    """The ids of the jobs in order, and the position of the one that is running."""

    ids: list
    held: int


@contextmanager
def busy_host(location, **options):
    """Yield the running broker and its `Backlog`. The jobs after the held one never run."""
    broker = Broker(location, durability="normal", **options)
    held, finish = [], threading.Event()

    @broker.job(name=QUEUE, concurrency=1, prefetch=512 if is_postgres_url(location) else None)
    def work(position):
        if not held and 0 < position < JOBS - 2 and is_leased(position - 1, position + 2):
            held.append(position)
            finish.wait(TIMEOUT_S)

    def is_leased(*positions):
        return all(store.job_get(seqs[each]).state == "running" for each in positions)

    ids = [each.id for each in broker.jobs.enqueue_many(map(work.call, range(JOBS)))]
    store = open_reader(str(location))
    seqs = list(map(store.ids.decode, ids))
    with pytest.MonkeyPatch.context() as patch:
        make_claim_sizes_deterministic(patch)
        with broker:
            try:
                broker.wait_until_served()
                wait_until(lambda: held and broker.backend.admin.processes())
                yield broker, Backlog(ids, held[0])
                broker.queue(QUEUE).pause()
            finally:
                finish.set()


if __name__ == "__main__":
    if is_postgres_url(sys.argv[1]):  # a frozen host keeps its lock, however long a test takes
        from embedq.storage.postgres import election

        election._HOST_SETTINGS.update(dict.fromkeys(election._HOST_SETTINGS, "0"))
    with busy_host(sys.argv[1]) as (_, backlog):
        print(json.dumps(backlog), flush=True)  # noqa: T201
        sys.stdin.read()
