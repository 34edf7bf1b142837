"""Recovery from the death of the JVM."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from tests import processes

PROGRAM = Path(__file__).with_name("jvm_death.py")


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(900)  # two JVMs start, on a machine that may be busy
def test_jobs_restart_on_one_new_jvm_without_counting_an_attempt(
    tmp_path, spark_settings, spark_env
):
    done = processes.run(
        [sys.executable, str(PROGRAM), str(tmp_path / "q.db"), json.dumps(spark_settings)],
        env={**os.environ, **spark_env},
        capture_output=True,
        text=True,
        timeout=840,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    result = json.loads(done.stdout)
    assert result["attempts"] == [["a", 1], ["a", 1], ["b", 1], ["b", 1]]
    assert result["lost"] == ["a", "b"]
    assert result["made"] == 2
