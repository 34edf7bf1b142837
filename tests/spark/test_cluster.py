"""Executors in separate processes reach the queue over authenticated TCP."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.processes import kill
from tests.spark.conftest import QUICK_JAVA

ROOT = Path(__file__).parents[2]


@pytest.mark.spark
@pytest.mark.timeout(900)
def test_executors_of_a_cluster_write_and_read_over_tcp_with_keys(
    spark_settings: dict[str, str], spark_env: dict[str, str], tmp_path: Path
) -> None:
    settings = {
        **spark_settings,
        "spark.executor.memory": "512m",
        "spark.executor.extraJavaOptions": QUICK_JAVA,
    }
    environment = {**os.environ, **spark_env, "FRESH_EMBEDQ": "1"}
    command = [sys.executable, "-m", "tests.spark.cluster", str(tmp_path), json.dumps(settings)]
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment,
        cwd=ROOT,
        start_new_session=True,
    ) as process:
        try:
            stdout, stderr = process.communicate(timeout=600)
        finally:
            kill(process)
    assert process.returncode == 0, stderr[-4_000:]
    result = json.loads(stdout.splitlines()[-1])
    assert (result["written"], result["whole"], result["stored"]) == (4_000, True, 4_000)
    assert result["streamed"] == 300
    assert result["tasks"] > 1
    assert result["executors"]
    assert process.pid not in result["executors"]
    assert "KeyRefused" in result["unauthorized"]
    assert "not-there" in result["elsewhere"]
    assert any(Path(spark_env["SPARK_HOME"], "work").iterdir())
