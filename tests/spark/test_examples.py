"""The Spark examples print their expected output."""

from __future__ import annotations

import logging
import os
import re
import runpy
import signal
import sys
import tempfile
from pathlib import Path

import pytest

from tests.docs import transcript
from tests.docs.markdown import ROOT
from tests.spark import attached

FOLDER = ROOT / "examples"
#: These use the most features.
FIRST = ("spark_stream", "spark_pipeline", "spark_report")
EXAMPLES = list(dict.fromkeys([*FIRST, *sorted(path.stem for path in FOLDER.glob("spark_*.txt"))]))


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_output(name, spark, tmp_path, monkeypatch, capsys):
    path = FOLDER / f"{name}.py"
    *killed, step = transcript.steps(path.with_suffix(".txt"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(sys, "argv", step.command.split())
    monkeypatch.setenv("EMBEDQ_PATH", str(tmp_path / "app.db"))
    monkeypatch.syspath_prepend(FOLDER)
    if "sample" in step.command:
        transcript.make_sample(tmp_path / "sample")
    for each in killed:  # a step that ends in SIGKILL needs its own process
        done = attached.run(
            spark,
            [path, *each.command.split()[1:]],
            env={**os.environ, "TMPDIR": str(tmp_path)},
            capture_output=True,
            text=True,
            check=False,
            timeout=600,
        )
        assert done.returncode == -signal.SIGKILL, done.stderr
        assert transcript.fits(each.output, f"{done.stdout}Killed\n"), done.stdout
    run(path)
    printed = capsys.readouterr().out
    assert transcript.fits(step.output, printed), printed
    if name == "spark_report":
        check_demo_report(Path(printed.splitlines()[-1].removeprefix("open ")))


def check_demo_report(page: Path) -> None:
    text = " ".join(re.sub("<[^>]+>", "", page.read_text()).split())
    assert "Failure spike in queue orders from" in text
    assert "End-to-end time of job refund" in text


def run(path: Path) -> None:
    logger = logging.getLogger("embedq")
    level = logger.level
    try:
        runpy.run_path(str(path), run_name="__main__")
    except SystemExit as ended:
        if ended.code:
            raise
    finally:
        logger.setLevel(level)
        for part in [name for name in sys.modules if name.startswith("spark_")]:
            del sys.modules[part]
