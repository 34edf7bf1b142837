"""Databases of earlier versions migrate whole, also if the migration is interrupted."""

import os
import random
import signal
from contextlib import suppress

import pytest

from embedq import StoreFull
from embedq.storage import schema
from embedq.storage.inspect import Severity, check
from embedq.storage.read.readonly import ReadOnlyStore
from embedq.storage.salvage import salvage
from embedq.storage.sqlite import open_store
from tests.compat.old_files import KINDS, dump
from tests.compat.stores import WITH_OLDER_FORMAT
from tests.released import FORMATS, since
from tests.reliability.harness import power_loss
from tests.reliability.harness.engine_kills import fork_server, memory_folder
from tests.reliability.harness.fork_server import Job
from tests.reliability.harness.syscall_faults import at_call, needs_strace
from tests.storage.mounts import tmpfs

pytestmark = pytest.mark.slow

LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))
#: An upper bound on the writes of a migration.
MAX_CALLS = 400

each_kind = pytest.mark.parametrize("kind", KINDS)
each_older_format = pytest.mark.parametrize(
    "kind",
    [kind for kind, (_, number, _) in KINDS.items() if number < schema.VERSION]
    if LONG
    else [f"{WITH_OLDER_FORMAT[0]} killed", "format 1", "0.2.0 killed"],
)


@pytest.fixture
def old(old_file, kind):
    return old_file(kind)


@pytest.fixture
def path(tmp_path):
    with memory_folder(tmp_path) as folder:
        yield folder / "q.db"


def migrate(path):
    open_store(path).close(clean=True)


def test_file_of_every_format_opens(old_file, path):
    """The formats share one case, because CI runs only the first case of a slow test."""
    with_job_tables = (2, "0.2.0")
    for number, kind in [(1, "format 1"), *FORMATS.items(), with_job_tables]:
        old = old_file(kind)
        assert dump(old.copy_to(path))["format"] == number
        old.assert_whole(path)


@each_kind
def test_file_migrates_whole(old, path):
    before = dump(old.copy_to(path))
    assert (before["format"], "job" in before) == (old.format, "jobs" in old.features)
    has_placeholder = "deletion" in old.features and old.format == 2
    assert any("reserved" in row[1] for row in before["queue"]) == has_placeholder
    migrate(path)
    after = dump(path)
    with schema.empty_database() as new:
        assert {name: sql or "" for _, name, sql in after[""]} == schema.definitions(new)
    assert all(after[table] == before[table] for table in ("msg", "delivery", "dead"))
    assert all(queue > 0 for queue, *_ in after["dedup"])
    assert not [key for key, _ in after["meta"] if key.startswith(("jobs:", "limits:"))]
    assert check(path).findings == []
    old.assert_whole(path)
    assert check(path).findings == []


@each_kind
def test_released_format_is_unchanged(old, path):
    """A change to the schema needs a new format, so that existing files are migrated."""
    before = dump(old.copy_to(path))
    with schema.empty_database(old.format, jobs="jobs" in old.features) as expected:
        definitions = schema.definitions(expected)
    assert {name for _, name, _ in before[""]} == set(definitions)
    if old.format > 2:  # format 2 has optional tables
        assert {name: sql or "" for _, name, sql in before[""]} == definitions
    migrate(path)
    after = dump(path)
    assert after["format"] > before["format"] or after[""] == before[""]


@each_kind
@pytest.mark.parametrize("migrated", [False, True], ids=["unmigrated", "migrated"])
def test_check_salvage_and_backup(old, path, migrated):
    old.copy_to(path)
    if migrated:
        migrate(path)
    before = dump(path)
    salvaged, backup = path.with_name("salvaged.db"), path.with_name("backup.db")
    assert {each.severity for each in check(path).findings} <= {Severity.NOTE}  # about the WAL
    assert salvage(path, salvaged).whole
    ReadOnlyStore(path).backup(backup)
    assert dump(path) == dump(backup) == before
    for copy in (salvaged, backup):
        assert check(copy).findings == []
        old.assert_whole(copy)


@pytest.mark.parametrize("kind", [*since("0.2.0"), "0.2.0 without job tables"])
@pytest.mark.parametrize("migrated", [False, True], ids=["unmigrated", "migrated"])
def test_salvage_without_the_schema(old, path, migrated):
    old.copy_to(path)
    if migrated:
        migrate(path)
    with path.open("r+b") as file:
        file.write(bytes(4096))
    salvage(path, path.with_name("salvaged.db"))
    old.assert_whole(path.with_name("salvaged.db"))


class Outcomes:
    """Checks the files that interrupted migrations leave, and collects their formats."""

    def __init__(self, old, path):
        self.formats = set()
        self._before = dump(old.copy_to(path))
        migrate(path)
        self._after = dump(path)

    def check(self, path):
        found = dump(path)
        self.formats.add(found["format"])
        if found["format"] == self._before["format"]:
            assert found == self._before
        migrate(path)
        assert dump(path) == self._after


@needs_strace
@each_older_format
def test_kill_at_any_write(old, path):
    outcomes = Outcomes(old, path)
    with fork_server(*at_call("pwrite64", "signal=KILL", MAX_CALLS)) as program:
        for number in range(1, MAX_CALLS, 1 if LONG else 5):
            old.copy_to(path)
            job = Job(path=str(path), kind="migrate", call="pwrite64", pad=MAX_CALLS - number)
            _, status = program.run(job)
            if status == 0:
                break
            assert status == -signal.SIGKILL
            outcomes.check(path)
    assert outcomes.formats >= {old.format, schema.VERSION}
    old.assert_whole(path)


def check_power_losses(old, path, trace, **options):
    outcomes, rng = Outcomes(old, path), random.Random(0)
    old.copy_to(path)
    recording = power_loss.record(Job(path=str(path), kind="migrate", **options), trace)
    disk = power_loss.Disk(recording)
    for cut in power_loss.sync_boundaries(recording):
        disk.advance(cut)
        for image in power_loss.distinct_images(disk, rng, 10 if LONG else 3):
            power_loss.lay_out(image, path.parent, str(path))
            outcomes.check(path)
    return outcomes.formats


@needs_strace
@each_older_format
@pytest.mark.parametrize("durability", ["full", "normal"])
def test_power_loss(old, path, tmp_path, durability):
    formats = check_power_losses(old, path, tmp_path / "trace", durability=durability)
    assert formats >= {old.format, schema.VERSION}
    old.assert_whole(path)


@needs_strace
def test_migration_without_a_transaction_is_detected(old_file, path, tmp_path):
    with pytest.raises(AssertionError, match="Differing items"):
        check_power_losses(old_file("0.2.0"), path, tmp_path / "trace", planted="no-transaction")


@each_older_format
def test_full_disk(old, path, tmp_path):
    outcomes = Outcomes(old, path)
    with tmpfs(tmp_path / "disk", "8m") as disk:
        path, filler = disk / "q.db", disk / "filler"
        for free_pages in range(0, 200, 1 if LONG else 6):
            path.with_name("q.db.ballast").unlink(missing_ok=True)
            old.copy_to(path)
            filler.write_bytes(bytes(4096 * (os.statvfs(disk).f_bavail - free_pages)))
            with suppress(StoreFull):
                migrate(path)
                break
            filler.unlink()
            outcomes.check(path)
        else:
            pytest.fail("the migration never succeeded")
        filler.unlink()
        outcomes.check(path)
    assert outcomes.formats >= {old.format, schema.VERSION}
