"""SIGKILL at each write and sync of a scripted workload."""

import os
import shutil
import signal

import pytest

from tests.reliability.harness.engine_kills import DatabaseHistory, fork_server, memory_folder
from tests.reliability.harness.fork_server import Job
from tests.reliability.harness.syscall_faults import at_call, needs_strace, sqlite_sync_call

pytestmark = [pytest.mark.reliability, needs_strace]

#: EMBEDQ_TEST_LONG=1 kills at every system call instead of a sample.
LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))

#: Upper bounds on the script's system calls. Each run is padded to its bound with dummy calls.
MAX_WRITES, MAX_SYNCS = 600, 100


@pytest.fixture
def folder(tmp_path):
    with memory_folder(tmp_path) as folder:
        yield folder


def kill_at_each_call(parent, call, **options):
    """Run the script on a new file for each call number; return how many runs were killed."""
    stride, start = options.pop("stride", 1), options.pop("start", 1)
    limit = MAX_SYNCS if "sync" in call else MAX_WRITES
    with fork_server(*at_call(call, "signal=KILL", limit)) as program:
        for number in range(start, limit, stride):
            folder = parent / "case"
            folder.mkdir(mode=0o700)
            one = DatabaseHistory(folder / "q.db")
            job = Job(
                path=str(one.path),
                kind="script",
                first=one.first(),
                call=call,
                pad=limit - number,
                **options,
            )
            events, status = program.run(job)
            one.feed(events)
            assert one.check(drain=True) == [], f"killed at {call} number {number}"
            shutil.rmtree(folder)
            if status != -signal.SIGKILL:
                assert status == 0
                return number // stride
    raise AssertionError(f"the script makes more than {limit} calls of {call}")


@pytest.mark.long
@pytest.mark.parametrize("start", [1, 2, 3] if LONG else [1])
def test_kill_at_any_write_loses_nothing(folder, start):
    stride = 3 if LONG else 7  # coprime with the writes per commit, to hit each of them
    assert kill_at_each_call(folder, "pwrite64", start=start, stride=stride) > 150 // stride


@pytest.mark.parametrize("start", [1, 2] if LONG else [2])
def test_kill_in_the_writer_thread_loses_nothing(folder, start):
    stride = 5 if LONG else 9
    kills = kill_at_each_call(folder, "pwrite64", start=start, stride=stride, contended=True)
    assert kills > 100 // stride


@pytest.mark.parametrize("contended", [False, True])
def test_kill_at_any_sync_loses_nothing(folder, contended):
    # Both variants make the same syncs, so each covers half of them.
    stride, start = (1, 1) if LONG else (2, 1 + contended)
    kills = kill_at_each_call(
        folder, sqlite_sync_call(), contended=contended, stride=stride, start=start
    )
    assert kills > 15 // stride - 1


def test_kill_at_any_write_loses_nothing_with_normal_durability(folder):
    stride = 6 if LONG else 12
    kills = kill_at_each_call(folder, "pwrite64", stride=stride, durability="normal")
    assert kills > 120 // stride
