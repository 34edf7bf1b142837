"""`embedq copy`, between files and PostgreSQL schemas."""

import os
import shutil
import signal
import sqlite3
import sys
import tracemalloc
import zlib
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest

import embedq as package
from embedq import Broker
from embedq.app.database_copy import copy_database
from embedq.broker.host import open_engine
from embedq.errors import StoreBusy, StoreInUse
from embedq.ipc import runtime_dir
from embedq.ipc.progress.table import ProgressTable
from embedq.storage import schema
from embedq.storage.copy import file, postgres as postgres_copy, tables
from embedq.storage.inspect import CheckReport, check
from embedq.storage.postgres import election
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.schema import columns_of
from embedq.support.database_url import is_postgres_url
from tests.cli.harness import mode_of
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, run
from tests.released import since
from tests.storage.sample_store import DUMP

ON_SERVER = [pytest.mark.slow, pytest.mark.system]
KINDS = ["file", pytest.param("postgres", marks=ON_SERVER)]


@pytest.fixture
def new(request, tmp_path):
    """Return the location of a database that does not exist yet."""
    names = iter("abcdefgh")

    def locate(kind):
        if kind == "file":
            return str(tmp_path / f"{next(names)}.db")
        return request.getfixturevalue("postgres").new_schema()

    return locate


def sql(location, statement, *values):
    is_url = is_postgres_url(location)
    db = (
        PostgresConnection(location) if is_url else sqlite3.connect(location, isolation_level=None)
    )
    with closing(db):
        return db.execute(statement, values).fetchall()


def contents(path):
    """Return all rows of a file, without relying on the tables that the copy knows."""
    with closing(sqlite3.connect(path)) as db:
        names = db.execute("SELECT name FROM sqlite_schema WHERE type='table'").fetchall()
        return {name: sorted(db.execute(f"SELECT * FROM {name}"), key=repr) for (name,) in names}


def stored_files(path):
    """Return the content of a database's files. Any reader may write to the WAL index."""
    found = [*Path(path).parent.glob(f"{Path(path).name}*"), *Path(f"{path}.ipc").glob("*")]
    return {f: f.read_bytes() for f in found if f.is_file() and not f.name.endswith("-shm")}


def is_empty(location):
    if is_postgres_url(location):
        return sql(location, "SELECT to_regclass('msg') IS NULL") == [(1,)]
    return not Path(location).exists() or not Path(location).stat().st_size


def fill(location, *bodies):
    with open_engine(location, maintenance=False) as engine:
        engine.put_many(engine.queue("q"), bodies or [b"one", b"two"])
    return location


def bodies(location):
    return [body for (body,) in sql(location, "SELECT body FROM msg ORDER BY seq")]


def ignore(*_):
    pass


@pytest.fixture
def every_column(new, monkeypatch):
    """A file with awkward values in every column of every table. They mean nothing."""
    path = new("file")
    samples = {
        "BIGINT": lambda n: (n - 20) * (1 << 58),
        "BOOLEAN": lambda n: n % 2,
        "BYTEA": lambda n: b"\0\xff\\" * n,
        'TEXT COLLATE "C"': lambda n: (
            ["\0", "\1\1", "\1\2\0", "é'\\😀", ""][n % 5] + "x" * (n // 5)
        ),
    }
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        schema.migrate(db, 0)
        db.execute("BEGIN")
        for name in contents(path).keys() - {"sqlite_sequence", "meta"}:
            columns = columns_of(db, name)
            for n in range(40):
                row = [
                    samples[each.type](n) if each.key or each.is_required or n % 3 else None
                    for each in columns
                ]
                db.execute(f"INSERT INTO {name} VALUES ({','.join('?' * len(row))})", row)
        values = [0, -1, b"", b"\0\xff", "", "7", "a\0b", None]
        db.executemany("INSERT INTO meta VALUES (?,?)", [(repr(each), each) for each in values])
        db.execute("INSERT INTO meta VALUES ('clean',1)")
        db.execute("UPDATE sqlite_sequence SET seq=seq+5")
        db.execute("COMMIT")
    monkeypatch.setattr(file.inspect, "check", lambda *_, **__: CheckReport(path))
    return path


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_every_table_column_and_counter_survives(embedq, new, every_column, kind, monkeypatch):
    monkeypatch.setattr(postgres_copy, "BATCH_ROWS", 7)
    locations = [every_column, new(kind), new(kind), new("file")]
    before = stored_files(every_column)
    for source, target in pairwise(locations):
        report = embedq.json("copy", source, target)
        assert report["counts"]["job_child"] == 40
    assert stored_files(every_column) == before
    assert all(contents(every_column).values())
    assert contents(locations[-1]) == contents(every_column)
    assert mode_of(Path(locations[-1])) == 0o600


def test_server_has_no_other_data_and_has_statistics(embedq, new, postgres_url):
    embedq.ok("copy", fill(new("file")), postgres_url)
    query = "SELECT CAST(tablename AS TEXT) FROM pg_tables WHERE schemaname=current_schema()"
    not_copied = {name for (name,) in sql(postgres_url, query)} - {t.name for t in tables.tables()}
    assert not_copied == {"host", "request_log"}
    query = "SELECT CAST(reltuples AS BIGINT) FROM pg_class WHERE oid=to_regclass('msg')"
    assert sql(postgres_url, query) == [(2,)]


def test_request_log_is_applied_to_the_copied_sessions(embedq, new, postgres_url):
    sql(
        fill(postgres_url), "INSERT INTO session(id,name,epoch,opened,token) VALUES (9,'',1,1,'t')"
    )
    for results in (b"earlier", b"latest"):
        sql(postgres_url, "SELECT log_requests(?,9)", results)
    embedq.ok("copy", postgres_url, "new.db")
    assert sql("new.db", "SELECT requests FROM session WHERE id=9") == [(b"latest",)]


def shop(location, ticks):
    broker = Broker(location)

    @broker.job(name="double")
    def double(number: int) -> int:
        return 2 * number

    @broker.job(name="order")
    def order() -> list:
        token = package.step("token", lambda: os.urandom(8).hex())
        doubled = package.gather("children", [double.call(1), double.call(2)])
        return [token, doubled, package.wait_for("first", str), package.wait_for("second", str)]

    @broker.schedule(every="1s", name="tick")
    @broker.job(name="tick")
    def tick() -> None:
        ticks.append(package.current_job().scheduled_at)

    return broker, double, order


def test_application_continues_on_the_server_and_back_in_a_file(embedq, new, postgres_url):
    def wait_for_signal(handle, name):
        wait_until(lambda: getattr(handle.status().waiting_for, "name", None) == name)

    def wait_for_tick():
        before = len(ticks)
        wait_until(lambda: len(ticks) > before)

    first, last, ticks = new("file"), new("file"), []
    broker, double, order = shop(first, ticks)
    with broker:
        done, waiting = double.enqueue(21), order.enqueue()
        assert done.result(TIMEOUT_S) == 42
        wait_for_signal(waiting, "first")
        for body in (b"purged", b"kept"):
            broker.queue("q").dead.purge(all=True)
            broker.queue("q").put(body)
            broker.queue("q").get(timeout=TIMEOUT_S).reject("invalid")
        wait_for_tick()
    ((token,),) = sql(first, "SELECT result FROM job_step WHERE name='token'")
    ids = {done.id, waiting.id}

    embedq.ok("copy", first, postgres_url)
    broker, double, order = shop(postgres_url, ticks)
    with broker:
        assert broker.jobs.get(done.id).result(TIMEOUT_S) == 42
        broker.jobs.get(waiting.id).signal("first", "a")
        wait_for_signal(broker.jobs.get(waiting.id), "second")
        later = double.enqueue(4)
        assert later.result(TIMEOUT_S) == 8
        assert [letter.body for letter in broker.queue("q").dead.list()] == [b"kept"]
        broker.queue("q").dead.purge(all=True)
        wait_for_tick()

    embedq.ok("copy", postgres_url, last)
    assert check(last).findings == []
    broker, double, order = shop(last, ticks)
    with broker:
        handle = broker.jobs.get(waiting.id)
        handle.signal("second", "b")
        assert handle.result(TIMEOUT_S) == [token.decode().strip('"'), [2, 4], "a", "b"]
        assert broker.jobs.get(later.id).result(TIMEOUT_S) == 8
        assert len({*ids, later.id, double.enqueue(0).id}) == 4
        broker.queue("q").put(b"third")
        broker.queue("q").get(timeout=TIMEOUT_S).reject("invalid")
        wait_for_tick()
    assert sql(last, "SELECT id>2 FROM dead") == [(1,)]
    assert len(set(ticks)) == len(ticks)


@pytest.mark.parametrize("kind", KINDS)
def test_format_1_is_copied_without_being_migrated(embedq, new, kind):
    old, migrated, middle, last = new("file"), new("file"), new(kind), new("file")
    with closing(sqlite3.connect(old, isolation_level=None)) as db:
        db.executescript(DUMP.read_text(encoding="utf-8"))
    assert_copied_like_a_migration(embedq, old, migrated, middle, last)


def assert_copied_like_a_migration(embedq, old, migrated, middle, last):
    before = stored_files(old)
    embedq.ok("copy", old, middle)
    embedq.ok("copy", middle, last)
    assert stored_files(old) == before
    shutil.copy(old, migrated)
    with closing(sqlite3.connect(migrated, isolation_level=None)) as db:
        schema.migrate(db, schema.version_of(db, migrated))
    assert contents(last) == contents(migrated)
    assert contents(last)["msg"]


RELEASED_APPLICATION = """
import sys, embedq
broker = embedq.Broker(sys.argv[1])

@broker.schedule(every="1d")
@broker.job
def work(number: int = 0) -> int:
    return embedq.step("step", abs, number)

with broker:
    work.enqueue(1).result(120)
    work.using(delay="1h", unique_key="key").enqueue(2)
    broker.queue("q").put("text", dedup_key="key")
"""


@pytest.mark.parametrize("version", since("0.2.0"))
def test_file_of_a_release_is_copied_whole(embedq, new, release_envs, postgres_url, version):
    old = new("file")
    run([sys.executable, "-c", RELEASED_APPLICATION, old], env=release_envs[version], check=True)
    assert_copied_like_a_migration(embedq, old, new("file"), postgres_url, new("file"))
    assert sql(postgres_url, "SELECT count(*) FROM job_key JOIN msg USING (seq)") == [(1,)]


CRASHING_APPLICATION = """
import os, signal, sys, embedq
from embedq.ipc.progress.table import ProgressTable
broker = embedq.Broker(sys.argv[1])

@broker.job(prefetch=50)
def work(number: int) -> int:
    return number

def finish(*args, original=ProgressTable.finish):
    original(*args)
    os.kill(os.getpid(), signal.SIGKILL)

ProgressTable.finish = finish
with broker:
    while True:  # until the consumer prefetches, which makes it use the table
        broker.jobs.enqueue_many([work.call(number) for number in range(50)])
        broker.join()
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_results_that_a_crashed_host_had_not_committed_are_copied(embedq, new, env, kind):
    source, target = new(kind), new("file")
    done = run([sys.executable, "-c", CRASHING_APPLICATION, source], env=env)
    assert done.returncode == -signal.SIGKILL
    results = "SELECT seq,result FROM job ORDER BY seq"
    if kind == "file":
        before = stored_files(source)
        assert before[Path(f"{source}-wal")]
        embedq.ok("copy", source, target)
        assert stored_files(source) == before
    else:
        wait_until(lambda: election.find_host(source) is None)
        embedq.ok("copy", source, target)
    committed = sql(source, results)
    with Broker(source) as broker:  # the next host of the source
        broker.queue("q").put(b"")
    assert sql(target, results) == sql(source, results) != committed
    assert [*bodies(target), b""] == bodies(source)
    assert check(target).sound


@pytest.mark.parametrize("kind", KINDS)
def test_databases_in_use_are_refused(embedq, new, kind):
    used, other = fill(new(kind)), new("file")
    with open_engine(used, maintenance=False):
        code, error = embedq.error("copy", used, other)
        assert (code, error["code"]) == (3, "store_in_use")
        assert not Path(other).exists()
        assert embedq.error("copy", fill(other), used)[0] == 3
    with closing(ProgressTable.create(runtime_dir.create_progress_dir(used), os.urandom(16))):
        assert embedq.error("copy", used, new("file"))[0] == 3


@pytest.mark.parametrize("kind", KINDS)
def test_no_host_can_start_during_the_copy(new, kind):
    source, target, steps = fill(new(kind)), new(kind), set()
    if kind == "file":
        Path(f"{source}.lock").unlink()  # like a backup

    def progress(step, *_):
        if step not in steps:
            steps.add(step)
            for location in (source, target):
                with pytest.raises(StoreInUse):
                    open_engine(location)

    copy_database(source, target, progress)
    assert steps >= {"copying rows", "verifying rows"}


@pytest.mark.parametrize("kind", KINDS)
def test_target_may_have_declarations_but_no_data(embedq, new, kind):
    source, target = fill(new("file")), new(kind)
    broker = Broker(target)
    broker.schedule("0 0 1 1 *", name="yearly")(broker.job(name="nothing")(lambda: None))
    with broker:
        wait_until(broker.jobs.schedules)
    embedq.ok("copy", source, target)
    assert bodies(target) == [b"one", b"two"]
    assert sql(target, "SELECT name FROM queue") == [("q",)]

    code, error = embedq.error("copy", fill(new("file"), b"other"), target)
    assert (code, error["details"]["argument"]) == (2, "target")
    assert bodies(target) == [b"one", b"two"]


def test_unsuitable_files_are_refused_and_not_changed(embedq, new, tmp_path):
    source, foreign, text = fill(new("file")), new("file"), new("file")
    sql(foreign, "CREATE TABLE customer (name)")
    Path(text).write_text("not a database" * 100)
    before = {each: each.read_bytes() for each in tmp_path.iterdir()}
    for other in (foreign, text):
        assert embedq.error("copy", source, other)[0] == 6
        assert embedq.error("copy", other, "new.db")[0] == 6
    assert embedq.error("copy", "missing.db", "new.db")[0] == 2
    assert embedq.error("copy", source, Path(source).name)[0] == 2
    assert {each: each.read_bytes() for each in tmp_path.iterdir()} == before


def test_missing_source_schema_is_refused(embedq, postgres_url):
    assert embedq.error("copy", postgres_url, "new.db")[0] == 2
    assert is_empty(postgres_url)


@pytest.mark.parametrize(
    "damage", ["page", "UPDATE msg SET body=x'00' WHERE seq=1", "UPDATE msg SET put_at='x'"]
)
def test_damaged_source_can_be_copied_after_salvage(embedq, new, damage):
    source, target = fill(new("file"), *[bytes(500)] * 100), new("file")
    if damage == "page":
        Path(source).write_bytes(Path(source).read_bytes()[:-4096] + b"\xff" * 4096)
    else:
        sql(source, damage)
    code, error = embedq.error("copy", source, target)
    assert code == 5
    assert "embedq salvage" in error["hint"]
    assert not Path(target).exists()
    embedq("salvage", source, "salvaged.db")
    embedq.ok("copy", "salvaged.db", target)


@pytest.mark.parametrize("kind", KINDS)
def test_invalid_utf8_is_replaced_with_a_warning(embedq, new, kind):
    source, target = fill(new("file")), new(kind)
    sql(source, "UPDATE msg SET okey=CAST(x'61ff00' AS TEXT) WHERE seq=1")
    assert len(embedq.json("copy", source, target)["warnings"]) == 1
    assert sql(target, "SELECT okey FROM msg WHERE seq=1") == [("a\ufffd\0",)]


def test_large_bodies_are_streamed(new, postgres_url):
    body = bytes(range(256)) * 1024
    source, last = fill(new("file"), *[body] * 24), new("file")
    PostgresConnection(postgres_url).close()  # imports the driver
    with pytest.MonkeyPatch.context() as patch:
        for module in (tables, postgres_copy):
            patch.setattr(module, "BATCH_BYTES", len(body))
        tracemalloc.start()
        try:
            copy_database(source, postgres_url, ignore)
            copy_database(postgres_url, last, ignore)
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert peak < 16 * len(body)
    assert sql(last, "SELECT count(*),crc FROM msg WHERE body=?", body) == [(24, zlib.crc32(body))]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("fault", ["row", "value", "counter"])
def test_verification_detects_a_faulty_write(embedq, new, kind, fault, monkeypatch):
    source, target = fill(new("file")), new(kind)
    sql(source, "INSERT INTO sqlite_sequence VALUES ('dead',9)")
    writer = file.FileTarget if kind == "file" else postgres_copy.PostgresDatabase
    insert = writer.insert

    def faulty_insert(self, table, rows):
        if table.name == "msg":
            rows = rows[1:] if fault == "row" else [(*row[:-1], b"other") for row in rows]
        insert(self, table, rows)

    if fault == "counter":
        monkeypatch.setattr(writer, "set_last_id", ignore)
    else:
        monkeypatch.setattr(writer, "insert", faulty_insert)
    assert embedq.error("copy", source, target)[1]["code"] == "store_failed"
    assert is_empty(target)


INTERRUPTED_COPY = """
import os, sys
from embedq import cli
from embedq.cli import output

def progress(self, step, done, total):
    if step == "verifying rows" and done == total:
        os.kill(os.getpid(), int(sys.argv[1]))

output.Steps.__call__ = progress
cli.run(["copy", *sys.argv[2:]], "embedq")
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("number", "code"), [(signal.SIGKILL, -9), (signal.SIGINT, 130)])
def test_interrupted_copy_can_be_repeated(embedq, new, env, kind, number, code):
    source, target = fill(new("file")), new(kind)
    done = run([sys.executable, "-c", INTERRUPTED_COPY, f"{number:d}", source, target], env=env)
    assert done.returncode == code
    assert is_empty(target)
    if kind == "postgres":
        wait_until(lambda: election.find_host(target) is None)
    embedq.ok("copy", source, target)
    assert bodies(target) == [b"one", b"two"]
    assert not list(Path(source).parent.glob(".*"))


def test_copy_is_discarded_if_the_source_loses_its_lock(new, postgres_url):
    target = new("file")
    terminate = (
        "SELECT pg_terminate_backend(pid,120000) FROM pg_locks WHERE pid<>pg_backend_pid() "
        "AND relation=to_regclass('job_state')"
    )

    def progress(step, done, total):
        if step == "verifying rows" and done == total:
            assert sql(postgres_url, terminate) == [(1,)]

    with pytest.raises(StoreBusy):
        copy_database(fill(postgres_url), target, progress)
    assert is_empty(target)


def test_idle_session_is_kept_alive(new, postgres_url, monkeypatch):
    monkeypatch.setattr(election, "_HEARTBEAT_S", 0.01)
    activity = "SELECT CAST(query_start AS TEXT) FROM pg_stat_activity WHERE query='SELECT 1'"
    seen = set()
    with postgres_copy.open_target(postgres_url):
        wait_until(lambda: seen.update(sql(postgres_url, activity)) or len(seen) > 1)


def test_no_output_contains_a_password(embedq, new, postgres_url):
    source = fill(new("file"))
    url = postgres_url.replace("test@", "test:s3cret@")
    for code, *arguments in [
        (0, source, url),
        (0, url, "new.db", "--json"),
        (2, source, url),
        (2, url, url),
        (2, source, "other.db", url),
        (2, source, url.replace("/postgres?", "/missing?")),
        (2, source, url.replace("s3cret", "s3cret/@")),
        (2, source, url.replace("postgresql", "psql")),
        (2, source, url.replace("://", ":/")),
        (2, "dbname=shop password=s3cret", "other.db"),
    ]:
        result = embedq("copy", *arguments)
        assert result.exit_code == code, result.output
        assert "s3cret" not in result.output
