"""Spark reads and writes a PostgreSQL store, and never receives its password."""

import json
import os
import stat
import sys
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from embedq import Broker
from embedq.cli.program import program
from embedq.errors import InvalidOption
from embedq.support.database_url import hide_password
from tests.app.harness import LONG, wait_until
from tests.app.postgres_cluster import execute
from tests.postgres_passwords import PASSWORD, SECRET, command_lines, protected_url
from tests.processes import TIMEOUT_S, run
from tests.spark import direct

pytestmark = pytest.mark.spark


@pytest.fixture
def url(postgres):
    return protected_url(postgres)


def assert_no_password(folder):
    files = [each for each in folder.rglob("*") if each.is_file()]
    assert files
    assert not [each for each in files if SECRET.encode() in each.read_bytes()]
    assert SECRET not in str(command_lines(os.getpid()))


def test_batches_streams_and_jobs(spark, url, tmp_path, capsys):
    from embedq.spark import read, read_stream, run_query, write_stream

    with Broker(url) as broker:
        orders, copies = broker.queue("orders", retain="1d"), broker.queue("copies")
        orders.put_many([{"n": n} for n in range(3)])
        options = orders.spark_options()
        frame = spark.read.format("embedq").options(**options).load()
        frame.explain(True)
        plan = capsys.readouterr().out
        assert "Physical Plan" in plan
        assert SECRET not in f"{options} {plan} {spark.sparkContext.getConf().getAll()}"

        @broker.job(spark=lambda: spark)
        def count() -> int:
            return read(spark, orders, schema="n long").count()

        assert count.enqueue().result(10 * TIMEOUT_S) == 3
        rows = read_stream(spark, orders, schema="n long", group="g", startingOffsets="earliest")
        trigger = {"availableNow": True}
        query = run_query(
            lambda: write_stream(rows.select("n"), copies, checkpoint=tmp_path, trigger=trigger)
        )
        assert SECRET not in str(query.recentProgress)
        assert sorted(json.loads(each.body)["n"] for each in copies.peek(9)) == [0, 1, 2]
    assert_no_password(tmp_path)


def test_pipeline_commands(spark, url, tmp_path, monkeypatch):
    def pipeline(*words):
        done = CliRunner().invoke(program, ["--db", url, "pipeline", *words, "--json"])
        assert done.exit_code == 0, (done.output, done.exception)
        assert SECRET not in done.output
        return json.loads(done.stdout)

    monkeypatch.chdir(tmp_path)
    with Broker(url) as broker:
        orders = broker.queue("orders", retain="1d")
        orders.put_many([1, 2, 3])
        orders.get(0).ack()
        orders.get(0).reject("no")
    assert pipeline("replay", "orders", "--to", "again", "--dead")["put"] == 1
    if LONG:
        written = pipeline("archive", "--to", "archive", "--include", "history")["written"]
        assert written["history"]["rows"] == 2
        assert pipeline("report", "--to", "report")["deliveries"] == 2
        (cause,) = pipeline("triage")["causes"]
        assert pipeline("redrive", "orders", "--fingerprint", cause["fingerprint"])["redriven"]
        assert_no_password(tmp_path)


def test_checkpoints_continue_after_a_copy_in_either_direction(api, url, tmp_path):
    def write_batch(broker, number):
        writer = direct.writer_of(broker.queue("out").spark_options(sinkId="s", batchId=number))
        writer.commit([writer.write(direct.bodies(b"%d" % number))])

    places = [str(tmp_path / "first.db"), url, str(tmp_path / "last.db")]
    queries = {
        "messages": direct.Query(group="lake", startingOffsets="earliest"),
        "history": direct.Query(include="history", startingOffsets="earliest"),
        "dead": direct.Query(include="dead", startingOffsets="earliest"),
    }
    for number, place in enumerate(places):
        if number:
            done = CliRunner().invoke(program, ["copy", places[number - 1], place])
            assert done.exit_code == 0, done.output
        with Broker(place) as broker:
            orders = broker.queue("orders", retain="1d")
            seq = orders.put(number).seq
            orders.get(0).reject("no")
            for query in queries.values():
                assert query.run(**orders.spark_options()) == [[seq]]
            write_batch(broker, max(number - 1, 0))  # Spark repeats the last batch
            write_batch(broker, number)
            assert broker.queue("out").stats().length == number + 1


@pytest.mark.parametrize("worker", ["used", "new"])
def test_task_waits_for_a_restart_of_postgresql(postgres, url, monkeypatch, worker):
    from embedq.spark.datasource import scanner

    with Broker(url) as broker:
        broker.queue("orders").put(1)
        reader = direct.batch_of(broker.queue("orders").spark_options())
    tasks = reader.partitions()
    if worker == "new":
        scanner._open_postgres.cache_clear()
    postgres.crash()
    with ExitStack() as restart:
        restart.callback(postgres.start)
        monkeypatch.setattr(scanner, "time", SimpleNamespace(sleep=lambda _: restart.close()))
        assert direct.seqs(reader, tasks) == [1]


def test_only_the_planner_of_a_stream_keeps_a_connection(postgres_url):
    def wait_for_connections(count):
        query = "SELECT count(*) FROM pg_stat_activity WHERE application_name='idle-worker'"
        wait_until(lambda: execute(postgres_url, query) == [(count,)])

    from embedq.spark.datasource.scanner import _open_postgres

    url = f"{postgres_url}&application_name=idle-worker"
    with Broker(postgres_url) as broker:
        broker.queue("orders", retain="1d").put(1)
        writer = direct.writer_of({"endpoint": url, "queue": "orders"})
        writer.commit([writer.write(direct.bodies(b"2"))])
        wait_for_connections(0)
    options = {"path": url, "subscribe": "orders", "startingOffsets": "earliest"}
    reader = direct.batch_of(options)
    tasks = reader.partitions()
    wait_for_connections(0)
    assert direct.seqs(reader, tasks) == [1, 2]
    wait_for_connections(0)
    direct.stream_of(options).initialOffset()
    wait_for_connections(1)
    _open_postgres(url, None).close_idle()


EXECUTOR = """
import os, sys
from embedq.errors import InvalidOption
from embedq.spark.datasource.scanner import _open_postgres, connect

url, pgpass, password = sys.stdin.read().split("\\n")
for variables in ({}, {"PGPASSWORD": password}, {"PGPASSFILE": pgpass}):
    os.environ.pop("PGPASSWORD", None)
    os.environ.update(variables)
    _open_postgres.cache_clear()
    try:
        with connect(url, "/on/the/driver.url", "test") as admin:
            print(admin.feed_survey("messages").extent.head)
    except InvalidOption as error:
        print(error.hint)
"""


def test_executor_on_another_machine_uses_the_password_of_libpq(url, tmp_path):
    pgpass = tmp_path / "pgpass"
    pgpass.write_text("*:*:*:shop:" + PASSWORD.replace(":", "\\:"))
    pgpass.chmod(0o600)
    with Broker(url) as broker:
        broker.queue("orders").put(1)
        done = run(
            [sys.executable, "-c", EXECUTOR],
            input=f"{hide_password(url)}\n{pgpass}\n{PASSWORD}",
            env={**os.environ, "XDG_RUNTIME_DIR": str(tmp_path), "TMPDIR": "/var/tmp"},
            capture_output=True,
            text=True,
        )
    hint, *heads = done.stdout.splitlines()
    assert "spark.executorEnv.PGPASSWORD" in hint
    assert heads == ["1", "1"], done.stderr


DRIVER = """
import os, sys
from embedq.ipc.spark_credentials import hide_passwords
print(hide_passwords({"endpoint": sys.argv[1]})["keys"], flush=True)
if sys.argv[2:]:
    os._exit(0)
"""


def test_password_file_is_private_and_removed(tmp_path):
    from embedq.ipc.spark_credentials import hide_passwords

    def driver(*killed):
        return Path(run([sys.executable, "-c", DRIVER, url, *killed], **output).stdout.strip())

    url, output = f"postgresql://u:p@/db?host={tmp_path}", {"capture_output": True, "text": True}
    own = Path(hide_passwords({"endpoint": url})["keys"])
    assert stat.S_IMODE(own.stat().st_mode) == 0o600
    assert driver("killed").exists()
    driver()
    assert list(own.parent.iterdir()) == [own]


def test_url_with_a_password_is_refused_or_replaced(tmp_path):
    from embedq.spark.datasource.options import resolve_options, resolve_source

    url = f"postgresql://u:{SECRET}@/db?host={tmp_path}"
    for name in ("endpoint", "path"):
        options = {name: url, "subscribe": "q", "queue": "q"}
        assert SECRET not in str(resolve_options(options, {}, "queue"))
        for create in (direct.batch_of, direct.writer_of):
            with pytest.raises(InvalidOption, match="PGPASSWORD") as raised:
                create(options)
            assert SECRET not in str(raised.value)
    with pytest.raises(InvalidOption) as raised:
        resolve_source(url, {})
    assert SECRET not in str(raised.value)
