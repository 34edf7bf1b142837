"""A forked child can use the broker, whichever lock another thread held during the fork."""

import json
import sys
from contextlib import ExitStack

import pytest

from tests import processes
from tests.app.harness import IDLE_HOST, ROOT, spawn
from tests.platforms import needs

pytestmark = [pytest.mark.reliability, needs("fork")]


def fork_with_each_lock(folder, *arguments):
    done = processes.run(
        [sys.executable, "-m", "tests.reliability.fork_locks_program", str(folder), *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=250,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout), done.stderr


@pytest.mark.parametrize(
    ("role", "module"), [("auto", "storage.writer"), ("client", "ipc.client.dealer")]
)
def test_child_puts_enqueues_declares_starts_and_stops(tmp_path, role, module):
    with ExitStack() as stack:
        if role == "client":
            spawn(stack, IDLE_HOST, tmp_path / "q.db").stdout.readline()
        codes, errors = fork_with_each_lock(tmp_path, role)
    assert set(codes.values()) == {0}, errors
    modules = {place.partition(":")[0].removeprefix("embedq.") for place in codes}
    assert modules >= {
        module,
        "contrib.django_tasks",
        "jobs.declaring.declarations",
        "workers.consumer.registry",
    }


def test_lock_that_the_child_does_not_release_is_detected(tmp_path):
    codes, errors = fork_with_each_lock(tmp_path, "auto", "plant")
    assert codes == {"planted": 1}
    assert "Timeout" in errors
