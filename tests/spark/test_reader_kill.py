"""Exactly-once reads when the driver, the JVM or the host is killed.

By default all are killed at once. EMBEDQ_TEST_LONG=1 also kills each one at random points.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from embedq import Broker
from embedq.platform.processes import has_exited
from embedq.spark import run_query
from tests import processes
from tests.spark import reader_kill_driver

ROOT = Path(reader_kill_driver.__file__).parents[2]
#: The initial backlog.
MESSAGES = 3_000
#: Only detects hangs. The first batch includes the start of several Python workers.
TIMEOUT_S = 600
LONG = os.environ.get("EMBEDQ_TEST_LONG") == "1"
#: The processes to kill, and a random seed for the timing.
SCENARIOS: list[tuple[tuple[str, ...], int]] = [(("both", "host"), 1)]
if LONG:
    SCENARIOS += [(("driver",), 2), (("jvm",), 3), (("host",), 4), (("both",), 5), (("jvm",), 6)]


class Scenario:
    """The host and the streaming driver of one scenario."""

    def __init__(self, folder: Path, settings: dict[str, str], env: dict[str, str]) -> None:
        self.path = str(folder / "q.db")
        self.folder = folder
        self._settings = settings
        self._env = {**os.environ, **env}
        self._started: list[subprocess.Popen[str]] = []
        self.jvm = 0
        #: The sequence number of each message. They have a gap after a kill of the host.
        self.seqs: list[int] = []

    def _start(self, *words: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.spark.reader_kill_driver", *words],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
            env=self._env,
            cwd=ROOT,
        )
        self._started.append(process)
        return process

    def host(self) -> subprocess.Popen[str]:
        """Start the host and wait until it serves clients."""
        host = self._start("host", self.path)
        assert processes.line_of(host, TIMEOUT_S) == "hosted\n"
        return host

    def put(self, count: int) -> None:
        """Put the next messages."""
        with Broker(self.path, role="client") as client:
            queue = client.queue(reader_kill_driver.QUEUE, bytes, retain="1d")
            results = queue.put_many([b"%d" % (len(self.seqs) + n) for n in range(count)])
            self.seqs += [each.seq for each in results]

    def next_batch(self, stream: subprocess.Popen[str]) -> str:
        """Wait for a batch, and return the name of its query.

        Replaces the batch's messages, so that a query does not run out while the other one starts.
        """
        line = processes.line_of(stream, TIMEOUT_S)
        assert line, "the driver has exited"
        self.put(reader_kill_driver.BATCH)
        return line.split()[0]

    def stream(self) -> subprocess.Popen[str]:
        """Start the stream and wait for its JVM."""
        stream = self._start("stream", self.path, str(self.folder), json.dumps(self._settings))
        self.jvm = int(processes.line_of(stream, TIMEOUT_S))
        return stream

    def end(self) -> None:
        """Kill the remaining processes and wait for the JVM to exit."""
        for process in self._started:
            processes.kill(process)
            process.communicate()
        wait_for_end(self.jvm)


def wait_for_end(pid: int) -> None:
    """Wait until a process is gone: a JVM whose driver was killed ends its jobs first."""
    until = time.monotonic() + processes.TIMEOUT_S
    while pid and time.monotonic() < until and not has_exited(pid):
        time.sleep(0.05)


@pytest.mark.long
@pytest.mark.reliability
@pytest.mark.timeout(1200)  # two JVMs start, on a machine that may be busy
@pytest.mark.parametrize(("killed", "seed"), SCENARIOS)
def test_every_message_is_in_the_files_once_after_a_kill(
    spark, spark_settings, spark_env, tmp_path, *, killed, seed
):
    rng = random.Random(seed)
    scenario = Scenario(tmp_path, spark_settings, spark_env)
    with ExitStack() as stack:
        stack.callback(scenario.end)
        host = scenario.host()
        scenario.put(MESSAGES)
        stream = scenario.stream()
        started = set()
        while started != set(reader_kill_driver.QUERIES):
            started.add(scenario.next_batch(stream))
        for _ in range(rng.randrange(1, 7 if LONG else 2)):
            scenario.next_batch(stream)
        threading.Event().wait(rng.random() if LONG else 0)  # kill in the middle of a batch
        if "host" in killed:
            os.kill(host.pid, signal.SIGKILL)
            host.communicate()
        if "driver" in killed or "both" in killed:
            os.kill(stream.pid, signal.SIGKILL)
        if "jvm" in killed or "both" in killed:
            # The JVM exits by itself after its driver.
            with suppress(ProcessLookupError):
                os.kill(scenario.jvm, signal.SIGKILL)
        if "host" in killed:
            host = scenario.host()
        if killed == ("host",):  # the stream must survive the failover
            for _ in range(3):
                scenario.next_batch(stream)
        processes.kill(stream)
        stream.communicate()
        wait_for_end(scenario.jvm)
        scenario.put(1)  # the recovery has work, however late the kill came
        before = spark.read.parquet(str(tmp_path / "sink")).count()
        assert 0 < before < len(scenario.seqs)
        for name in reader_kill_driver.QUERIES:
            run_query(
                reader_kill_driver.writer_of(
                    spark, name, scenario.path, tmp_path, available_now=True
                ).start
            )
        check(spark, tmp_path, scenario.seqs)


def check(spark, folder: Path, seqs: Iterable[int] = range(1, MESSAGES + 1)) -> None:
    """Assert that Spark and pyarrow both find each message exactly once."""
    import pyarrow.dataset as ds

    expected = list(seqs)
    by_spark = spark.read.parquet(str(folder / "sink")).select("seq").collect()
    assert sorted(row.seq for row in by_spark) == expected
    table = ds.dataset(str(folder / "archive"), format="parquet").to_table(["seq", "body"])
    assert sorted(table.column("seq").to_pylist()) == expected
    assert sorted(map(int, table.column("body").to_pylist())) == list(range(len(expected)))


def test_check_detects_duplicate_and_missing_rows(spark, tmp_path):
    frame = spark.range(1, MESSAGES + 1).selectExpr(
        "id as seq", "CAST(CAST(id - 1 AS STRING) AS BINARY) AS body"
    )
    frame.write.parquet(str(tmp_path / "sink"))
    frame.write.parquet(str(tmp_path / "archive" / "batch=00000000"))
    check(spark, tmp_path)
    frame.limit(10).write.parquet(str(tmp_path / "archive" / "batch=00000001"))
    with pytest.raises(AssertionError):
        check(spark, tmp_path)
    frame.where("seq > 1").write.mode("overwrite").parquet(str(tmp_path / "sink"))
    with pytest.raises(AssertionError):
        check(spark, tmp_path)
