"""The examples of each release print their expected output on the current code.

Their Spark examples run in tests/spark, and their WSGI application runs in tests/docs.
"""

import re

import pytest

from tests import released
from tests.docs import transcript

pytestmark = pytest.mark.slow
NAMES = ["fanout", "folder", "processes", "quickstart", "retry", "sidecar", "web"]
#: Correct output that the transcripts lack: a sidecar example counts the messages before its last
#: ack, and quickstart can kill itself during the last attempt of a file that cannot be parsed.
OWN_RACES = re.compile(r"^left: [1-8]$|^ +HostDied: ", re.MULTILINE)


def run_steps(steps, folder, tmp_path):
    """Return the output of each step. Run them again, at most twice, after one of `OWN_RACES`."""
    for number in range(3):
        directory = tmp_path / f"run{number}" if number else tmp_path
        transcript.make_sample(directory / "sample")
        printed = [transcript.run(step.command, folder, directory) for step in steps]
        if not any(map(OWN_RACES.search, printed)):
            break
    return printed


@pytest.fixture(scope="module")
def outputs():
    """The output of each step, by the files that determine it. Releases share most of them."""
    return {}


@pytest.mark.parametrize("version", released.COMMITS)
@pytest.mark.parametrize("name", NAMES)
def test_example(name, version, tmp_path, outputs):
    folder = released.examples(tmp_path, version)
    assert {path.stem for path in folder.glob("*.txt") if "spark" not in path.stem} == set(NAMES)
    steps = transcript.steps(folder / f"{name}.txt")
    files = tuple(path.read_bytes() for path in sorted(folder.glob(f"{name}*.*")))
    if files not in outputs:
        outputs[files] = run_steps(steps, folder, tmp_path)
    for step, printed in zip(steps, outputs[files], strict=True):
        assert transcript.fits(step.output, printed), printed
