"""SIGKILL at random times (P1 to P5)."""

import os
import sys

import pytest

from tests.platforms import needs
from tests.reliability.harness.engine_kills import (
    DatabaseHistory,
    Report,
    fork_server,
    kill_engines,
)
from tests.reliability.harness.events import Closed, Opened
from tests.reliability.harness.fork_server import Job

pytestmark = [pytest.mark.reliability, needs("fork")]

#: Databases per durability mode, and kills per database.
CHAINS, KILLS = 8 if os.environ.get("EMBEDQ_TEST_LONG") else 2, 13

#: Runs the fork server so that it is not scheduled until each child has exited.
LATE = """
import os, time
from embedq.platform.processes import process_table
fork = os.fork
def late():
    pid = fork()
    while pid and any(each.pid == pid for each in process_table()):  # it omits zombies
        time.sleep(0.01)
    return pid
os.fork = late
from tests.reliability.harness.fork_server import main
main()
"""


@pytest.fixture(scope="module")
def program():
    with fork_server() as server:
        yield server


@pytest.mark.parametrize("number", range(CHAINS))
@pytest.mark.parametrize("durability", ["full", "normal"])
@pytest.mark.essential(cases=1)
def test_killed_host_loses_and_repeats_nothing(program, tmp_path, durability, number):
    report = kill_engines(
        program,
        tmp_path / "q.db",
        kills=KILLS,
        seed=f"{durability}-{number}",
        durability=durability,
    )
    assert report.problems == []
    assert report.kills == KILLS
    assert report.confirmed >= KILLS
    assert report.settled > 0


@pytest.mark.essential
def test_put_confirmed_before_its_commit_is_detected(program, tmp_path):
    for number in range(20):
        report: Report = kill_engines(
            program,
            tmp_path / f"{number}.db",
            kills=3,
            seed=f"early-{number}",
            planted="early",
        )
        if any("is lost: its put was confirmed" in problem for problem in report.problems):
            return
    raise AssertionError("the fault was not detected in 20 runs")


def test_clean_close_releases_leases(program, tmp_path):
    one = DatabaseHistory(tmp_path / "q.db")
    for number in range(3):
        job = Job(
            path=str(one.path),
            kind="mix",
            seed=f"closing-{number}",
            threads=3,
            steps=150,
            first=one.first(),
        )
        events, status = program.run(job)
        assert status == 0
        one.feed(events)
        assert one.kills == 0
        assert one.check(drain=number == 2) == []


def test_events_are_complete_when_the_fork_server_is_scheduled_late(tmp_path):
    with fork_server(sys.executable, "-c", LATE) as program:
        events, status = program.run(Job(path=str(tmp_path / "q.db"), kind="script"))
    assert status == 0
    assert isinstance(events[0], Opened)
    assert isinstance(events[-1], Closed)
