"""The current and the released Spark examples print their expected output."""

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

from tests import released
from tests.docs import transcript
from tests.docs.markdown import ROOT, readme_example
from tests.spark import attached

FOLDER = ROOT / "examples"
#: The oldest release from which each example runs. The first two use the most features.
OLDEST = {
    "spark_pipeline": "0.1.0",
    "spark_report": "0.5.0",
    "spark_backfill": "0.3.0",
    "spark_nightly": "0.2.0",
    "spark_job": "0.1.0",
}
CURRENT = dict.fromkeys([*OLDEST, *sorted(path.stem for path in FOLDER.glob("spark_*.txt"))])
EXAMPLES = [
    *(("current", name) for name in CURRENT),
    *(
        (version, name)
        for version in released.VERSIONS
        for name, oldest in OLDEST.items()
        if version in released.since(oldest)
    ),
]


@pytest.mark.parametrize(("version", "name"), EXAMPLES)
def test_example_output(version, name, spark, tmp_path, monkeypatch, capsys):
    folder = FOLDER if version == "current" else released.examples(tmp_path, version)
    path = folder / f"{name}.py"
    *killed, step = transcript.steps(path.with_suffix(".txt"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(sys, "argv", step.command.split())
    monkeypatch.setenv("EMBEDQ_PATH", str(tmp_path / "app.db"))
    monkeypatch.syspath_prepend(folder)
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
    # 0.2.0 reworded this error message.
    expected = step.output.replace("would fail the same way again", "is not retryable")
    assert transcript.fits(expected, printed), printed
    if name == "spark_report":
        check_demo_report(Path(printed.splitlines()[-1].removeprefix("open ")))


def test_readme_example(spark, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "app.py"
    path.write_text(readme_example("embedq.spark"), "utf-8")
    run(path)
    assert capsys.readouterr().out.endswith("500 even numbers\n")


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
