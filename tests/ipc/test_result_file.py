"""Job results in the file beside a progress table."""

import pytest

from embedq.broker.dispositions import AckWithResult, Nack
from embedq.ipc.progress.results import RECORD_BYTES, SUFFIX
from embedq.ipc.progress.table import ProgressTable, read_slots, saved_results
from embedq.ipc.runtime_dir import remove_stale_files

RESULT = AckWithResult(("add", b"3", 1, 2))


@pytest.fixture
def table(tmp_path):
    made = ProgressTable.create(tmp_path, bytes(16))
    yield made
    made.close()


def finish(table, counter, disposition=RESULT):
    table.start(0, counter)
    return table.finish(0, counter, disposition)


def saved(table):
    return saved_results(table.path, read_slots(table.path))


def test_result_does_not_apply_to_the_next_lease_in_its_slot(table):
    assert finish(table, 7)
    assert saved(table) == {7: RESULT}
    assert not finish(table, 8, Nack())
    assert not table.finish(0, 7, RESULT)
    assert saved(table) == {}


def test_large_result_is_read_completely(table):
    large = AckWithResult(("add", b"3" * (RECORD_BYTES - 100), 1, 2))
    assert finish(table, 7, large)
    assert saved(table) == {7: large}


def test_damaged_or_incomplete_record_is_ignored(table):
    finish(table, 7)
    path = table.path.with_suffix(SUFFIX)
    data = path.read_bytes()
    for damaged in [data[:-1] + b"\x03", bytes(len(data)), *(data[:n] for n in range(len(data)))]:
        path.write_bytes(damaged)
        assert saved(table) == {}


def test_result_that_cannot_be_written_is_not_recoverable(table):
    assert not finish(table, 7, AckWithResult(("add", bytes(RECORD_BYTES), 1, 2)))
    table.path.with_suffix(SUFFIX).symlink_to("missing")
    assert not finish(table, 8)
    assert saved(table) == {}


def test_file_is_removed_only_after_its_owner_has_exited(table, tmp_path):
    finish(table, 7)
    assert remove_stale_files(tmp_path, 1) == []
    table.close(remove=False)
    remove_stale_files(tmp_path, 1)
    assert not list(tmp_path.iterdir())
