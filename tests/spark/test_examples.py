"""The Spark examples print their expected output."""

from __future__ import annotations

import logging
import runpy
import sys
import tempfile
from pathlib import Path

import pytest

from tests.docs import transcript
from tests.docs.markdown import ROOT

FOLDER = ROOT / "examples"
EXAMPLES = [path.with_suffix(".py") for path in sorted(FOLDER.glob("spark_*.txt"))]


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_example_output(path, spark, tmp_path, monkeypatch, capsys):
    (step,) = transcript.steps(path.with_suffix(".txt"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(sys, "argv", step.command.split())
    monkeypatch.setenv("EMBEDQ_PATH", str(tmp_path / "app.db"))
    monkeypatch.syspath_prepend(FOLDER)
    if "sample" in step.command:
        transcript.make_sample(tmp_path / "sample")
    run(path)
    printed = capsys.readouterr().out
    assert transcript.fits(step.output, printed), printed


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
