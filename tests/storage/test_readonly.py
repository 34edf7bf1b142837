"""Read-only access to a database from outside the host."""

import sqlite3
from contextlib import closing

import pytest

from embedq.broker.host import open_engine
from embedq.errors import InvalidOption, NotAnEmbedqFile, SchemaTooNew, StoreCorrupt
from embedq.storage.read.readonly import ReadOnlyStore


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "q.db"
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("q")
        engine.group(queue)
        engine.put_many(queue, [b"%d" % n for n in range(5)])
    return path


def names(path):
    return sorted(file.name for file in path.parent.iterdir())


def test_reading_a_closed_database_creates_no_files(path):
    before = names(path)
    view = ReadOnlyStore(path)
    assert [stored.body for stored in view.range(1, 0, 9)] == [b"0", b"1", b"2", b"3", b"4"]
    assert view.counts(alive=False).queues[0].stored == 5
    assert names(path) == before


def test_commits_are_visible_immediately(path):
    view = ReadOnlyStore(path)
    with open_engine(path, maintenance=False) as engine:
        engine.put(engine.queue("q"), b"new")
        assert len(view.range(1, 0, 9)) == 6
    assert len(view.range(1, 0, 9)) == 6


def test_a_file_that_changes_while_it_is_read_is_read_again(path):
    view = ReadOnlyStore(path)
    seen = []

    def query(db):
        seen.append(db.execute("SELECT count(*) FROM msg").fetchone()[0])
        if len(seen) == 1:  # a host writes during the first read
            with open_engine(path, maintenance=False) as engine:
                engine.put(engine.queue("q"), b"new")
        return seen[-1]

    assert view.read(query) == 6
    assert seen == [5, 6]


def test_write_changes_the_signature(path):
    view = ReadOnlyStore(path)
    before = view.signature()
    assert view.signature() == before
    with open_engine(path, maintenance=False):
        assert view.signature() != before
    assert view.signature() != before


def test_nothing_can_be_written(path):
    view = ReadOnlyStore(path)
    with pytest.raises(Exception, match=r"readonly|read-only|written"):
        view.read(lambda db: db.execute("DELETE FROM msg"))
    with open_engine(path, maintenance=False) as engine:
        engine.put(engine.queue("q"), b"x")
        with pytest.raises(Exception, match=r"readonly|read-only|written"):
            view.read(lambda db: db.execute("DELETE FROM msg"))


def test_foreign_file_is_rejected(tmp_path, path):
    with pytest.raises(InvalidOption, match=r"none\.db"):
        ReadOnlyStore(tmp_path / "none.db")
    text = tmp_path / "text.db"
    text.write_bytes(b"a long text " * 1000)
    with pytest.raises(NotAnEmbedqFile):
        ReadOnlyStore(text)
    (tmp_path / "empty.db").touch()
    with pytest.raises(NotAnEmbedqFile, match="empty"):
        ReadOnlyStore(tmp_path / "empty.db")
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA user_version=99")
    with pytest.raises(SchemaTooNew):
        ReadOnlyStore(path)


def test_damage_raises_store_corrupt(path):
    data = bytearray(path.read_bytes())
    for page in range(1, len(data) // 4096):
        data[page * 4096 : page * 4096 + 100] = b"\xa5" * 100
    path.write_bytes(data)
    with pytest.raises(StoreCorrupt):
        ReadOnlyStore(path)


def test_backup_is_a_snapshot_while_the_host_writes(path, tmp_path):
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("q")
        engine.put_many(queue, [b"x" * 4000] * 500)
        steps = []

        def progress(done, total):
            steps.append(done)
            engine.put(queue, b"meanwhile")

        report = ReadOnlyStore(path).backup(tmp_path / "copy.db", progress=progress)
    assert len(steps) > 1
    assert steps == sorted(steps)  # the backup never restarted
    assert report.messages == 505
    assert len(ReadOnlyStore(tmp_path / "copy.db").range(1, 0, 9)) == 9
