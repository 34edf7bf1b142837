"""The examples of each release print their expected output on the current code.

Their Spark examples run in tests/spark, and their WSGI application runs in tests/docs.
"""

import pytest

from tests import released
from tests.docs import transcript

pytestmark = pytest.mark.slow
NAMES = ["fanout", "folder", "processes", "quickstart", "retry", "sidecar", "web"]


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
        assert transcript.fits(step.output, printed), printed
