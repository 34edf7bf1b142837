"""The source, the sink and the pipelines on a cluster whose machines share only one directory."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from operator import itemgetter

import pytest

from tests import processes
from tests.spark import machines
from tests.spark.conftest import QUICK_JAVA

pytestmark = [
    pytest.mark.spark,
    pytest.mark.system,
    pytest.mark.skipif(
        not machines.is_available(), reason="only on Linux with permission to create namespaces"
    ),
]

SETTINGS = {
    "spark.executor.memory": "512m",
    "spark.sql.artifact.isolation.enabled": "false",
    "spark.python.sql.dataFrameDebugging.enabled": "false",
    # The first job waits for both executors.
    "spark.cores.max": "2",
    "spark.scheduler.minRegisteredResourcesRatio": "1",
    "spark.scheduler.maxRegisteredResourcesWaitingTime": "600s",
    # An overloaded machine must not appear to be lost.
    "spark.network.timeout": "600s",
    "spark.worker.timeout": "600",
    # The event log has the data that the UI shows.
    "spark.ui.enabled": "false",
    "spark.eventLog.enabled": "true",
    "spark.eventLog.compress": "false",
    "spark.eventLog.rolling.enabled": "false",
    "spark.log.level": "INFO",
}
#: Files that must exist, so that the search for the key covers them, and a text in each.
SEARCHED = {
    "driver.log": "Physical Plan",
    "shared/events/*": "spark.executorEnv.QUEUE_KEYS",
    "shared/checkpoints/queue/offsets/0": "seq",
    "disks/driver/daemon.log": "Registering app",
    "disks/worker*/daemon.log": "Launch command",
    "disks/worker*/work/*/*/stderr": "Running task",
}


def run_driver(folder, spark_settings, spark_env):
    """Run the stages of cluster.py, and return their results."""
    events = folder / "shared" / "events"
    events.mkdir(parents=True)
    settings = {**spark_settings, **SETTINGS, "spark.eventLog.dir": events.as_uri()}
    lines = [f"{name} {value}\n" for name, value in settings.items()]
    (folder / "spark-defaults.conf").write_text("".join(lines))
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith("SPARK_")},
        **spark_env,
        "PYTHONPATH": processes.PYTHONPATH,
        "SPARK_CONF_DIR": str(folder),
        "SPARK_DAEMON_MEMORY": "256m",
        "SPARK_DAEMON_CLASSPATH": settings["spark.driver.extraClassPath"],
        "SPARK_DAEMON_JAVA_OPTS": settings["spark.driver.extraJavaOptions"],
        # The JVMs are killed, so their temporary files must be on the machine's tmpfs.
        "JAVA_TOOL_OPTIONS": f"{QUICK_JAVA} -XX:-UsePerfData -Djava.io.tmpdir=/dev/shm",
    }
    command = [*machines.ISOLATED, sys.executable, "-m", "tests.spark.cluster", folder]
    log = folder / "driver.log"
    with log.open("w") as output:
        done = processes.run(
            command, env=environment, stdout=output, stderr=subprocess.STDOUT, timeout=1_500
        )
    assert done.returncode == 0, log.read_text()[-4_000:]
    return json.loads((folder / "results.json").read_text())


def ordered(orders):
    return sorted(orders, key=itemgetter("number"))


@pytest.mark.long
@pytest.mark.timeout(1_600)
def test_a_cluster_that_loses_an_executor_agrees_with_the_journal_and_hides_the_key(
    spark_settings, spark_env, tmp_path
):
    results = run_driver(tmp_path, spark_settings, spark_env)
    assert "failures" not in results, "\n".join(results["failures"].values())
    orders, settled = results["produce"], results["settle"]
    dead = ordered(entry["body"] for entry in settled if entry["outcome"] == "dead")
    assert ordered(entry["body"] for entry in settled) == orders
    assert dead

    source = results["source"]
    assert ordered(source["guide"]) == ordered(source["split"]) == orders
    assert source["machines"] == list(machines.WORKERS)
    assert ordered(results["sink"]) == orders
    (events,) = (tmp_path / "shared" / "events").glob("app-*")
    assert '"Reason":"ExecutorLostFailure"' in events.read_text()
    assert ordered(results["stream"]["queue"]) == ordered(results["stream"]["parquet"]) == orders
    assert "KeyRefused" in results["errors"]["unauthorized"]
    assert "not-there" in results["errors"]["missing"]

    unshared, shared = results["unshared_archive"], results["shared_archive"]
    assert "the driver sees 0" in unshared["outcome"]
    assert unshared["stored"] == len(orders)
    assert ordered(shared["bodies"]) == orders
    assert (shared["rows"], shared["stored"]) == (len(orders), 0)
    assert sorted(results["history"]) == sorted([each["id"], each["outcome"]] for each in settled)
    assert results["report"] == {"deliveries": len(orders), "page": True}
    assert results["triage"] == [["unknown customer", len(dead)]]
    assert ordered(results["replay"]) == ordered(results["redrive"]) == dead

    for pattern, text in SEARCHED.items():
        assert any(text in file.read_text() for file in tmp_path.glob(pattern)), pattern
    key_file = tmp_path / "disks" / "driver" / "keys" / "executors.secret"
    secret = key_file.read_bytes().strip()
    files = [file for file in tmp_path.rglob("*") if file.is_file()]
    assert [file for file in files if secret in file.read_bytes()] == [key_file]
