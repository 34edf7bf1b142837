"""Random workflows with concurrent branches must satisfy invariants that hold for any timing.

EMBEDQ_TEST_LONG=1 runs 20 times as many seeds.
"""

import subprocess
import sys
from dataclasses import replace

import pytest

from tests import released, storages
from tests.jobs.workflows.model.concurrency.execution import check_in_sandbox, check_on_pool
from tests.jobs.workflows.model.concurrency.faults import FAULTS
from tests.jobs.workflows.model.concurrency.generator import generate, with_heartbeats
from tests.jobs.workflows.model.concurrency.invariants import Violation
from tests.processes import TIMEOUT_S

SCALE = 20 if storages.LONG else 1
#: The programs that share one broker. They compete for its workers and its writer.
BATCH = 12
POOLS = ("thread", "async", "process")


@pytest.mark.usefixtures("sandbox_storage")
@storages.parametrize("seed", range(3))
def test_first_programs_in_the_sandbox(tmp_path, seed):
    check_in_sandbox(generate(seed), tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("sandbox_storage")
@storages.parametrize("seed", range(3, 50 * SCALE))
def test_programs_in_the_sandbox(tmp_path, seed):
    check_in_sandbox(generate(seed), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("batch", range(SCALE))
@pytest.mark.parametrize("pool", POOLS)
def test_programs_on_a_pool(job_location, storage, tmp_path, pool, batch):
    start = BATCH * (2 * (batch * len(POOLS) + POOLS.index(pool)) + storage.is_postgres)
    check_on_pool(pool, list(map(generate, range(start, start + BATCH))), tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("batch", range(SCALE))
@pytest.mark.parametrize("pool", ["single worker", "single key slot"])
def test_parents_with_heartbeats_share_one_slot(job_location, storage, tmp_path, pool, batch):
    start = 2 * BATCH * (4 * batch + 2 * ("key" in pool) + storage.is_postgres)
    programs = [each for each in map(generate, range(start, start + 2 * BATCH)) if each.is_ordered]
    assert any(len(each.jobs) > 1 for each in programs)
    check_on_pool(pool, list(map(with_heartbeats, programs)), tmp_path)


SUSPEND = """
import sys
import embedq
sys.path.append({root!r})
from tests.jobs.workflows.model.concurrency.execution import suspend
print(embedq.__version__, suspend({release!r}, {seeds!r}, {directory!r}))
"""


@pytest.mark.slow
@pytest.mark.usefixtures("job_folder")
@pytest.mark.parametrize("batch", range(SCALE))
@pytest.mark.parametrize("release", released.since("0.4.0"))
def test_programs_that_a_release_has_suspended(tmp_path, releases_folder, release, batch):
    seeds = range(2 * BATCH * batch, 2 * BATCH * (batch + 1))
    source = SUSPEND.format(
        root=str(released.ROOT), release=release, seeds=seeds, directory=str(tmp_path)
    )
    version, suspended = subprocess.check_output(
        [sys.executable, "-c", source],
        env=released.environment(releases_folder / release, release),
        cwd=tmp_path,
        text=True,
        timeout=2 * TIMEOUT_S,
    ).split()
    assert (version, int(suspended) >= len(seeds) / 4) == (release, True)
    # Release 0.4.0 stores no order, so only the effects of its programs must be the same.
    programs = [replace(generate(n, release), is_ordered=release != "0.4.0") for n in seeds]
    check_on_pool("async", programs, tmp_path)


@pytest.mark.parametrize("name", FAULTS)
def test_model_detects_planted_fault(tmp_path, monkeypatch, name):
    fault = FAULTS[name]
    check_in_sandbox(fault.program, tmp_path / "correct")
    fault.plant(monkeypatch)
    with pytest.raises(Violation) as caught:
        check_in_sandbox(fault.program, tmp_path / "faulty")
    assert fault.invariant.__name__ in caught.value.invariants
