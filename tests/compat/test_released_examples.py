"""The examples of each release print their expected output on the current code.

Their Spark examples run in tests/spark, and their WSGI application runs in tests/docs.
"""

import re

import pytest

from tests import released
from tests.docs import transcript

pytestmark = pytest.mark.slow
NAMES = ["fanout", "folder", "processes", "quickstart", "retry", "sidecar", "web"]


def is_correct(expected, printed):
    """Compare with a transcript, and accept a correct result that the one of 0.1.0 lacks."""
    # The sidecar example of 0.1.0 can count the messages before their acks are committed.
    printed = re.sub(r"(?m)^left: [1-8]$", "left: 0", printed)
    return transcript.is_correct(expected, printed)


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
        transcript.make_sample(tmp_path / "sample")
        outputs[files] = [transcript.run(step.command, folder, tmp_path) for step in steps]
    for step, printed in zip(steps, outputs[files], strict=True):
        assert is_correct(step.output, printed), printed


@pytest.mark.parametrize("version", released.COMMITS)
def test_only_a_resumed_quickstart_may_report_a_crash(version, tmp_path):
    _, resumed, fresh = transcript.steps(released.examples(tmp_path, version) / "quickstart.txt")
    for step in (resumed, fresh):
        first = re.sub("SyntaxError: Missing.*", "HostDied: killed", step.output)
        last = re.sub("SyntaxError: unknown.*", "HostDied: killed", step.output)
        for printed in (first, last.partition('  File "')[0]):
            assert is_correct(step.output, printed) == (step is resumed)
            assert not is_correct(step.output, printed.replace("0 lost", "1 lost"))
