"""Every example prints the output in the .txt file next to it."""

from pathlib import Path

import pytest

from tests.docs import transcript
from tests.docs.markdown import ROOT

FOLDER = ROOT / "examples"
FILES = sorted(FOLDER.glob("*.py"))


def belongs_to(path: Path) -> Path | None:
    """Return the example that a helper module belongs to: shop.py for shop_parts.py."""
    owners = [other for other in FILES if path.stem.startswith(f"{other.stem}_")]
    return owners[0] if owners else None


EXAMPLES = [path for path in FILES if belongs_to(path) is None]


#: The Spark examples run in tests/spark.
WITHOUT_SPARK = [path for path in EXAMPLES if not path.stem.startswith("spark_")]


# Not marked slow, so that CI runs every example.
@pytest.mark.parametrize("path", WITHOUT_SPARK, ids=lambda path: path.stem)
def test_example_prints_its_expected_output(path: Path, tmp_path: Path) -> None:
    transcript.make_sample(tmp_path / "sample")
    for step in transcript.steps(path.with_suffix(".txt")):
        printed = transcript.run(step.command, FOLDER, tmp_path)
        assert transcript.is_correct(step.output, printed), printed


def test_every_example_has_an_expected_output_and_uses_its_helpers() -> None:
    assert sorted(FOLDER.glob("*.txt")) == [path.with_suffix(".txt") for path in EXAMPLES]
    for path in FILES:
        owner = belongs_to(path)
        assert owner is None or f"from {path.stem} import" in owner.read_text("utf-8")


def test_transcript_check_detects_wrong_output_exit_code_and_warning(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text(
        "$ python a.py 1\n1 lost, ... s\n$ python a.py 0\n0 lost, ... s\n"
    )
    (tmp_path / "a.py").write_text("import sys\nprint(sys.argv[1], 'lost, 0.3 s')\n")
    first, second = transcript.steps(tmp_path / "a.txt")
    for step in (first, second):
        assert transcript.fits(step.output, transcript.run(step.command, tmp_path, tmp_path))
    assert not transcript.fits(first.output, transcript.run("a.py 0", tmp_path, tmp_path))
    (tmp_path / "a.py").write_text("print('0 lost, 0.3 s')\nraise SystemExit(1)\n")
    assert not transcript.fits(second.output, transcript.run("a.py 0", tmp_path, tmp_path))
    (tmp_path / "a.py").write_text("import warnings\nwarnings.warn('0 lost, 0.3 s')\n")
    assert not transcript.fits(second.output, transcript.run("a.py 0", tmp_path, tmp_path))
    (tmp_path / "a.py").write_text("import os\nprint('0 lost, 0.3 s')\nos.kill(os.getpid(), 9)\n")
    assert not transcript.fits(second.output, transcript.run("a.py 0", tmp_path, tmp_path))
