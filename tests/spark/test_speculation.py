"""Speculative execution on a standalone cluster.

Runs only with EMBEDQ_TEST_LONG=1, because it starts six JVMs. test_faults.py covers duplicate
attempts without a cluster.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from tests import processes
from tests.spark import speculation_driver
from tests.spark.standalone import cluster

ROOT = Path(__file__).parents[2]
LONG = os.environ.get("EMBEDQ_TEST_LONG") == "1"
#: Spark treats these loopback addresses as two hosts.
HOSTS = ["127.0.0.1", "127.0.0.2"]

if LONG:

    @pytest.mark.spark
    @pytest.mark.timeout(1500)
    def test_speculative_attempt_does_not_duplicate_atomic_writes(
        spark_settings: dict[str, str], spark_env: dict[str, str], tmp_path: Path
    ) -> None:
        environment = {**os.environ, **spark_env}
        settings = {
            **spark_settings,
            "spark.driver.host": HOSTS[0],
            "spark.driver.bindAddress": HOSTS[0],
            "spark.executor.memory": "512m",
        }
        with cluster(tmp_path, environment, HOSTS) as master:
            program = [
                sys.executable,
                "-m",
                "tests.spark.speculation_driver",
                str(tmp_path),
                master,
            ]
            done = processes.run(
                [*program, json.dumps(settings)],
                env=environment,
                cwd=ROOT,
                capture_output=True,
                text=True,
                timeout=1200,
            )
        assert done.returncode == 0, done.stderr[-4_000:]
        results = json.loads(done.stdout.splitlines()[-1])
        assert sorted(results) == sorted(speculation_driver.MODES)
        for mode, found in results.items():
            assert found["beside"] == "True", (mode, "the attempts did not overlap")
            assert (found["missing"], found["strange"]) == (0, 0), mode
        assert results["atomic"]["again"] == results["stream"]["again"] == 0
        # Direct mode keeps the rows of the losing attempt.
        assert 10_000 <= results["direct"]["again"] <= speculation_driver.TASK
        assert results["direct"]["first_again"] >= speculation_driver.TASK
        # The planted fault must be detected.
        assert results["faulty"]["again"] >= 10_000
