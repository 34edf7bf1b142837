"""Before any process has recovered a database, it shows the outcomes that recovery will store."""

import json
import os
import subprocess
import sys

import pytest

from embedq import Broker
from embedq.access.status_reader import open_reader
from embedq.access.view import detached_view
from tests.access.backlog import Backlog
from tests.access.interfaces import Commands
from tests.processes import PYTHONPATH, kill, line_of

STATES = ("succeeded", "retrying", "queued", "running", "cancelled")


def answers(path, backlog):
    commands = Commands(path)
    last = commands.run.json("jobs", "show", backlog.ids[backlog.held - 1])
    return commands.states(), [(commands.jobs(s), commands.count(s)) for s in STATES], last


def kill_busy_host(path):
    """Return the backlog, or None if a request that was in flight has stored the last result."""
    with subprocess.Popen(
        [sys.executable, "-m", "tests.access.backlog", str(path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": PYTHONPATH},
    ) as host:
        try:
            backlog = Backlog(*json.loads(line_of(host)))
            store = open_reader(str(path))
            seq = store.ids.decode(backlog.ids[backlog.held - 1])
            return backlog if store.job_get(seq).state == "running" else None
        finally:
            kill(host)


@pytest.mark.slow
def test_finished_prefetched_jobs_have_succeeded(tmp_path):
    paths = (tmp_path / f"{number}.db" for number in range(20))
    path, backlog = next((each, found) for each in paths if (found := kill_busy_host(each)))
    store = open_reader(str(path))
    seq = store.ids.decode(backlog.ids[backlog.held - 1])
    signature = store.signature()
    before = answers(path, backlog)
    assert before[0][: backlog.held + 2] == ["succeeded"] * backlog.held + ["retrying", "queued"]
    assert detached_view(str(path)).job_get(seq).result == b"null"
    assert store.job_list("cancelled", None, None, None, 1) == []
    assert store.signature() == signature
    with Broker(path):
        pass
    assert answers(path, backlog) == before
