"""The application of docs/spark-jobs.md, through a cancellation, a shutdown and two JVM deaths."""

import os
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from embedq import Broker
from embedq.testing import Sandbox
from tests.polling import wait_until
from tests.spark.etl_guide import APPLICATION, CANCEL, ENQUEUE, GUIDE
from tests.workers.process_app import is_running

(SUBMIT,) = [shlex.split(block.text) for block in GUIDE if block.info == "sh"]
WAIT_S = 280
#: Inserted before the jobs. The file `fault` selects a query for the second day's last step.
FAULTS = """
import os
finish = summarize

def summarize(spark: SparkSession, day: date) -> None:
    if day != date(2026, 1, 2) or not Path("fault").exists():
        return finish(spark, day)
    Path("pid").write_text(str(os.getpid()))
    query = Path("fault").read_text()
    Path("fault").unlink()
    try:
        spark.sql(query).collect()
    except Exception:  # as in a loop that skips the tables that fail
        Path("caught").touch()
        if "array_repeat" in query:  # the error can arrive before the JVM exits
            Path("exit code").write_text(str(spark.sparkContext._gateway.proc.wait()))
"""
ENDLESS = f"SELECT * FROM range(0, {1 << 60}, 1, 1) WHERE id < 0"
OUT_OF_MEMORY = "SELECT array_repeat(id, 500000000) FROM range(0, 1, 1, 1)"


def create(folder, days, faults=""):
    for number, day in enumerate(days, 1):
        (landing := folder / "data" / "landing" / day).mkdir(parents=True)
        lines = [f"{id},shop{id % 3},{id * number}\n" for id in range(10 * number)]
        (landing / "orders.csv").write_text("".join(lines + lines[:5]))
    (folder / "etl.py").write_text("\n\n".join([APPLICATION[0], faults, *APPLICATION[1:]]))


def tables(folder):
    from pyarrow import parquet

    found = [parquet.read_table(folder / "data" / name) for name in ("orders", "revenue")]
    return [sorted(tuple(row.values()) for row in table.to_pylist()) for table in found]


@contextmanager
def worker(command, env):
    with Path("log").open("w") as log:
        process = subprocess.Popen(command, env=env, stdout=log, stderr=log, process_group=0)
    try:
        yield process
    except BaseException as error:
        error.add_note(Path("log").read_text()[-4000:])
        raise
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def await_fault(process):
    """Wait until the faulty query begins, and return the pid of the Python process."""
    wait_until(lambda: not Path("fault").exists() or process.poll() is not None, WAIT_S, 0.05)
    assert process.poll() is None
    return int(Path("pid").read_text())


def run_jobs(env):
    """Load three days and one night through all faults, and return the results."""
    submit = [f"{env['SPARK_HOME']}/bin/{SUBMIT[0]}", *SUBMIT[1:]]
    client, fault = {}, Path("fault")
    fault.write_text(ENDLESS)
    exec(ENQUEUE, client)
    with worker(submit, env) as process:
        await_fault(process)
        exec(CANCEL, client)
        wait_until(Path("caught").exists)
        assert client["handles"][1].status().state == "cancelled"
        fault.write_text(ENDLESS)
        exec(ENQUEUE, client)
        os.kill(await_fault(process), signal.SIGTERM)
        assert process.wait(WAIT_S) == 0
    fault.write_text(ENDLESS)
    with worker(submit, env) as process:
        pid = await_fault(process)
        process.kill()
        wait_until(lambda: not is_running(pid))
        assert "JVM of spark-submit has exited" in Path("etl.log").read_text()
    fault.write_text(OUT_OF_MEMORY)
    with worker([sys.executable, "etl.py"], env):
        total = sum(handle.result(2 * WAIT_S) for handle in client["handles"])
        night = sys.modules["etl"].broker.jobs.run_schedule("nightly").result(WAIT_S)
        assert Path("exit code").read_text() == "52"  # Spark's code for an OutOfMemoryError
    return total, night


@pytest.mark.spark
@pytest.mark.parametrize("first", [date(2026, 3, 26), date(2026, 10, 22)], ids=str)
def test_nightly_job_loads_each_day_once_when_the_clocks_change(first):
    loaded = []
    with Sandbox(datetime(first.year, first.month, first.day, 12, tzinfo=UTC)) as sandbox:
        broker = Broker("etl.db")

        @broker.job(name="load")
        def load(day: date) -> int:
            loaded.append(day)
            return 0

        schedule = APPLICATION[2].replace("0 3 * * *", "0 1 * * *")
        exec(f"{APPLICATION[0]}\n{schedule}", {"__name__": "etl", "broker": broker, "load": load})
        sandbox.advance("6d")
    assert loaded == [first + timedelta(days=n) for n in range(6)]


@pytest.mark.long
def test_tables_equal_those_of_scripts(spark, spark_settings, spark_env, tmp_path, monkeypatch):
    today = datetime.now(ZoneInfo("Europe/Paris")).date()
    days = ["2026-01-01", "2026-01-02", "2026-01-03"]
    nights = [str(today - timedelta(days=n)) for n in (1, 0)]  # the test can pass midnight
    create(tmp_path / "plain", days + nights)
    create(tmp_path / "jobs", days + nights, FAULTS)
    defaults = "".join(f"{key} {value}\n" for key, value in spark_settings.items())
    (tmp_path / "spark-defaults.conf").write_text(f"{defaults}spark.ui.enabled false\n")
    env = os.environ | spark_env | {"SPARK_CONF_DIR": str(tmp_path), "EMBEDQ_GRACE": "0s"}
    env |= {"SPARK_LOCAL_IP": "127.0.0.1", "PYSPARK_DRIVER_PYTHON": sys.executable}
    monkeypatch.chdir(tmp_path / "jobs")
    monkeypatch.syspath_prepend(tmp_path / "jobs")
    try:
        results = run_jobs(env)
    finally:
        sys.modules.pop("etl").broker.stop()
    (night,) = [day for day in nights if Path(f"data/orders/day={day}").exists()]

    monkeypatch.chdir(tmp_path / "plain")
    script, counts = {}, []
    exec(APPLICATION[0], script)
    for day in map(date.fromisoformat, [*days, night]):
        counts.append(script["clean"](spark, day))
        script["summarize"](spark, day)
        spark.catalog.dropTempView("orders")
        spark.catalog.clearCache()
    assert results == (sum(counts[:3]), counts[3])
    assert counts[:3] == [9, 19, 29]
    assert tables(tmp_path / "jobs") == tables(tmp_path / "plain")
