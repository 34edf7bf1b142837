"""After a kill or a power loss, no child is doubled and no parent is left waiting."""

import os

import pytest

from tests.reliability.harness.engine_kills import fork_server, memory_folder
from tests.reliability.harness.fork_server import Job
from tests.reliability.harness.power_loss import needs_vfs, record, record_vfs
from tests.reliability.harness.syscall_faults import needs_strace
from tests.reliability.harness.workflow_crashes import kill_workflows, lose_power

pytestmark = pytest.mark.reliability

LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))
#: Databases per durability mode, and kills per database.
CHAINS, KILLS = 10 if LONG else 1, 10
#: Images per sync boundary, and the interval at which images are drained.
IMAGES, DRAIN_EVERY = (4, 3) if LONG else (2, 25)
#: The number of databases to try for a planted fault.
TRIES = 100
WAITS = {"gather", "signal", "sleep"}


@pytest.fixture(scope="module")
def program():
    with fork_server() as server:
        yield server


@pytest.fixture
def folder(tmp_path):
    with memory_folder(tmp_path) as folder:
        yield folder


def problems_of(crashes):
    return [each for crash in crashes for each in crash.problems + (crash.after_drain or [])]


def has(problems, text):
    return any(text in problem for problem in problems or ())


@pytest.mark.parametrize("number", range(CHAINS))
@pytest.mark.parametrize("durability", ["full", "normal"])
@pytest.mark.essential(cases=1)
def test_workflows_finish_after_kills(program, storage, durability, number):
    options = {"seed": f"{durability}-{number}", "durability": durability}
    with storage.database() as location:
        crashes = list(kill_workflows(program, location, kills=storage.share(KILLS), **options))
    assert problems_of(crashes) == []
    assert crashes[-1].after_drain == []


@pytest.mark.essential
def test_kill_detects_a_planted_lost_wake_up(program, folder):
    for number in range(TRIES):
        options = {"kills": 2, "seed": str(number), "planted": "lost wake-up"}
        *_, last = kill_workflows(program, folder / f"{number}.db", **options)
        if has(last.problems, "is left waiting") and has(last.after_drain, "is left waiting"):
            return
    raise AssertionError(f"the fault was not detected in {TRIES} runs")


def recorded(tmp_path, planted="", record=record):
    (tmp_path / "recorded").mkdir(mode=0o700)
    job = Job(path=str(tmp_path / "recorded" / "q.db"), kind="workflows", steps=2, planted=planted)
    return record(job, tmp_path / "trace")


@needs_strace
def test_workflows_finish_after_a_power_loss(program, tmp_path, folder):
    options = {"images": IMAGES, "drain_every": DRAIN_EVERY}
    crashes = list(lose_power(program, recorded(tmp_path), folder, **options))
    assert problems_of(crashes) == []
    assert {kind for crash in crashes for kind in crash.waits} == WAITS
    assert any(crash.waits and crash.after_drain == [] for crash in crashes)


@needs_vfs
@pytest.mark.essential
@pytest.mark.parametrize(
    ("planted", "drain_every", "problem"),
    [
        ("lost wake-up", DRAIN_EVERY, "is left waiting"),
        ("doubled child", 1, "is doubled"),  # it appears only when the parent runs again
    ],
)
def test_power_loss_detects_a_planted_fault(
    program, tmp_path, folder, planted, drain_every, problem
):
    recording = recorded(tmp_path, planted, record_vfs)
    crashes = lose_power(program, recording, folder, images=1, drain_every=drain_every)
    assert any(has(crash.after_drain, problem) for crash in crashes)
