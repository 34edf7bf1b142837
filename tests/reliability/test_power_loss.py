"""Confirmed operations survive a simulated power loss."""

import os
import random
from itertools import pairwise
from pathlib import Path

import pytest

from tests.reliability.harness import job_workload
from tests.reliability.harness.engine_kills import memory_folder
from tests.reliability.harness.events import Opened
from tests.reliability.harness.fork_server import Job
from tests.reliability.harness.power_loss import (
    Disk,
    Logged,
    Recording,
    Sync,
    Truncate,
    Unlink,
    Write,
    check,
    distinct_images,
    lay_out,
    needs_vfs,
    record,
    record_vfs,
    sync_boundaries,
)
from tests.reliability.harness.syscall_faults import needs_strace

pytestmark = pytest.mark.reliability

#: Workloads to record. `small` causes frequent checkpoints and WAL restarts.
PROGRAMS: dict[str, dict[str, object]] = {
    "script": {"kind": "script"},
    "contended": {"kind": "mix", "threads": 4, "steps": 150, "small": True, "contended": True},
    "small": {"kind": "mix", "threads": 3, "steps": 150, "small": True},
    "alone": {"kind": "mix", "threads": 1, "steps": 150, "small": True},
    "large": {"kind": "mix", "threads": 4, "steps": 150},
    "busy": {"kind": "mix", "threads": 8, "steps": 200, "small": True},
}
#: Images per workload.
IMAGES = 350 if os.environ.get("EMBEDQ_TEST_LONG") else 60


@pytest.fixture
def folder(tmp_path):
    with memory_folder(tmp_path) as folder:
        yield folder


def recorded(tmp_path, name, recorder=record, **options):
    place = tmp_path / "recorded"
    place.mkdir(mode=0o700, parents=True)
    job = Job(path=str(place / "q.db"), seed=name, **PROGRAMS[name], **options)
    return recorder(job, tmp_path / "trace")


@needs_strace
@pytest.mark.parametrize("name", PROGRAMS)
def test_power_loss_keeps_all_confirmed_operations(tmp_path, folder, name):
    recording = recorded(tmp_path, name)
    report = check(recording, IMAGES, folder, seed=name)
    assert report.problems == []
    assert report.images > IMAGES * 0.6
    assert report.deep


@needs_strace
@pytest.mark.parametrize("name", ["small", "large"])
def test_normal_durability_loses_only_operations_since_the_last_checkpoint(tmp_path, folder, name):
    # Occasionally checkpoints are so frequent that a recording has nothing to lose.
    for number in range(3):
        recording = recorded(tmp_path / str(number), name, durability="normal")
        report = check(recording, IMAGES // 2, folder, seed=name, window=True)
        assert report.problems == []
        strict = check(recording, 60, folder, seed=name)
        assert not strict.unreadable
        if strict.bad:
            return
    raise AssertionError("no image lost anything, so the test did not exercise the loss window")


@needs_strace
def test_store_that_never_syncs_is_detected(tmp_path, folder):
    recording = recorded(tmp_path, "small", planted="sync-off")
    report = check(recording, 60, folder, seed="off")
    assert report.bad > 20
    assert report.unreadable


@needs_vfs
@pytest.mark.essential
def test_vfs_recording_keeps_all_confirmed_operations(tmp_path, folder):
    report = check(recorded(tmp_path, "small", record_vfs), IMAGES, folder, seed="small")
    assert report.problems == []
    assert report.images > IMAGES * 0.6
    assert report.deep


@needs_vfs
@pytest.mark.essential
def test_vfs_recording_detects_a_store_that_never_syncs(tmp_path, folder):
    recording = recorded(tmp_path, "small", record_vfs, planted="sync-off")
    report = check(recording, 60, folder, seed="off")
    assert report.bad > 20
    assert report.unreadable


@needs_strace
@needs_vfs
def test_both_recorders_see_the_same_database_operations(tmp_path):
    def operations(recorder):
        steps = recorded(tmp_path / recorder.__name__, "script", recorder).steps
        return [
            (type(step), Path(step.path).name, getattr(step, "offset", None))
            for step in steps
            if not isinstance(step, Logged) and step.path.endswith((".db", "-wal", "-journal"))
        ]

    assert operations(record_vfs) == operations(record)


@pytest.fixture(scope="module")
def job_states(tmp_path_factory):
    """The job and limit state after each call of the job workload."""
    path, states = tmp_path_factory.mktemp("jobs") / "q.db", []
    job_workload.run(path, lambda _: states.append(job_workload.read_state(path)))
    return states


def job_problems(tmp_path, folder, states, planted="", record=record):
    """Yield the wrong tables of each image that is in neither the confirmed nor the next state."""
    (tmp_path / "recorded").mkdir(mode=0o700)
    job = Job(path=str(tmp_path / "recorded" / "q.db"), kind="jobs", planted=planted)
    recording = record(job, tmp_path / "trace")
    logged = [step.begin for step in recording.steps if isinstance(step, Logged)]
    assert len(logged) == len(states)
    disk, rng = Disk(recording), random.Random(planted)
    for cut in sync_boundaries(recording):
        disk.advance(cut)
        if confirmed := sum(begin <= cut for begin in logged):
            allowed = states[confirmed - 1 : confirmed + 1]
            for image in distinct_images(disk, rng, IMAGES // 30):
                lay_out(image, folder, job.path)
                found = job_workload.read_state(folder / "q.db")
                if found not in allowed:
                    yield {name for name in found for each in allowed if found[name] != each[name]}


def test_each_call_of_the_job_workload_changes_the_state(job_states):
    assert all(before != after for before, after in pairwise(job_states))
    assert all(any(state[table] for state in job_states) for table in job_workload.COLUMNS)


@needs_strace
def test_job_and_limit_state_is_atomic_and_durable(tmp_path, folder, job_states):
    assert list(job_problems(tmp_path, folder, job_states)) == []


@needs_vfs
@pytest.mark.essential
@pytest.mark.parametrize(
    ("planted", "table"),
    [
        ("separate SaveResults", "job"),
        ("separate SaveSchedule", "schedule"),
        ("separate RecordUsage", "rate_usage"),
        ("unsynced SaveStep", "job_step"),
        ("unsynced PutRows", "job_key"),
    ],
)
def test_planted_fault_in_job_state_is_detected(tmp_path, folder, job_states, planted, table):
    problems = job_problems(tmp_path, folder, job_states, planted, record_vfs)
    assert any(table in tables for tables in problems)


def disk_of(*steps):
    return Disk(Recording(list(steps), "/d/q.db"))


def images_of(disk, number=200):
    rng = random.Random("images")
    return [disk.image(rng) for _ in range(number)]


def test_synced_write_is_in_every_image():
    disk = disk_of(Write(1, 1, "/d/q.db", 0, b"a" * 1024), Sync(2, 2, "/d/q.db"))
    disk.advance(2)
    assert {image["/d/q.db"] for image in images_of(disk)} == {b"a" * 1024}


def test_unsynced_write_may_be_complete_torn_or_missing():
    disk = disk_of(Write(1, 1, "/d/q.db", 0, b"a" * 1024))
    disk.advance(1)
    found = {image["/d/q.db"] for image in images_of(disk)}
    half = b"a" * 512
    assert found == {b"", half, bytes(512) + half, half + half}


def test_a_later_write_may_be_kept_without_an_earlier_one():
    disk = disk_of(
        Write(1, 1, "/d/q.db", 0, b"a"),
        Write(2, 2, "/d/q.db-wal", 0, b"b"),
    )
    disk.advance(2)
    found = {(image["/d/q.db"], image["/d/q.db-wal"]) for image in images_of(disk)}
    assert found == {(b"", b""), (b"a", b""), (b"", b"b"), (b"a", b"b")}


def test_unfinished_sync_guarantees_nothing():
    disk = disk_of(Write(1, 1, "/d/q.db", 0, b"a"), Sync(2, 9, "/d/q.db"))
    disk.advance(8)
    assert b"" in {image["/d/q.db"] for image in images_of(disk)}
    disk.advance(9)
    assert {image["/d/q.db"] for image in images_of(disk)} == {b"a"}


def test_a_write_during_a_sync_is_not_covered_by_it():
    disk = disk_of(Sync(1, 3, "/d/q.db"), Write(2, 2, "/d/q.db", 0, b"a"))
    disk.advance(3)
    assert b"" in {image["/d/q.db"] for image in images_of(disk)}


def test_unlink_is_durable_only_after_a_directory_sync():
    disk = disk_of(
        Write(1, 1, "/d/q.db-wal", 0, b"a"),
        Sync(2, 2, "/d/q.db-wal"),
        Unlink(3, 3, "/d/q.db-wal"),
        Sync(4, 4, "/d"),
    )
    disk.advance(3)
    assert {image.get("/d/q.db-wal") for image in images_of(disk)} == {b"a", None}
    disk.advance(4)
    assert {image.get("/d/q.db-wal") for image in images_of(disk)} == {None}


def test_unsynced_truncate_may_be_lost():
    disk = disk_of(
        Write(1, 1, "/d/q.db", 0, b"abc"), Sync(2, 2, "/d/q.db"), Truncate(3, 3, "/d/q.db", 1)
    )
    disk.advance(3)
    assert {image["/d/q.db"] for image in images_of(disk)} == {b"abc", b"a"}


def test_events_do_not_affect_the_disk():
    disk = disk_of(Logged(1, 1, Opened(1)))
    disk.advance(1)
    assert disk.image(random.Random(1)) == {}
