"""The examples of each release print their expected output on the current code.

Their Spark examples run in tests/spark, and their WSGI application runs in tests/docs.
"""

import pytest

from tests import released
from tests.docs import transcript

pytestmark = pytest.mark.slow
NAMES = ["fanout", "folder", "processes", "quickstart", "retry", "sidecar", "web"]


@pytest.mark.parametrize("version", released.COMMITS)
@pytest.mark.parametrize("name", NAMES)
def test_example(name, version, tmp_path):
    folder = released.examples(tmp_path, version)
    assert {path.stem for path in folder.glob("*.txt") if "spark" not in path.stem} == set(NAMES)
    transcript.make_sample(tmp_path / "sample")
    for step in transcript.steps(folder / f"{name}.txt"):
        printed = transcript.run(step.command, folder, tmp_path)
        assert transcript.fits(step.output, printed), printed
