"""The examples of each release print their expected output on the current code.

Their Spark examples run in tests/spark, and their WSGI application runs in tests/docs.
"""

import re

import pytest

from tests import released
from tests.docs import transcript

pytestmark = pytest.mark.slow
#: The examples, by the first release that has them.
NAMES = {
    "0.1.0": ["fanout", "folder", "processes", "quickstart", "retry", "sidecar", "web"],
    "0.7.0": ["crawler", "store_and_forward"],
}


def names_of(version):
    """Return the names of a release's examples."""
    return [name for first in NAMES if version in released.since(first) for name in NAMES[first]]


def is_correct(expected, printed):
    """Compare with a transcript, and accept a correct result that the one of 0.1.0 lacks."""
    # The sidecar example of 0.1.0 can count the messages before their acks are committed.
    printed = re.sub(r"(?m)^left: [1-8]$", "left: 0", printed)
    return transcript.is_correct(expected, printed)


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """The examples of each release, newest first."""
    return {
        version: released.examples(tmp_path_factory.mktemp("examples"), version)
        for version in released.VERSIONS
    }


@pytest.mark.parametrize("name", names_of(released.VERSIONS[0]))
def test_example(name, folders, tmp_path):
    """Releases share most examples, so each distinct set of files runs once."""
    seen = set()
    for version, folder in folders.items():
        found = {path.stem for path in folder.glob("*.txt") if "spark" not in path.stem}
        assert found == set(names_of(version)), version
        files = tuple(path.read_bytes() for path in sorted(folder.glob(f"{name}*.*")))
        if name not in found or files in seen:
            continue
        seen.add(files)
        (directory := tmp_path / version).mkdir()
        steps = transcript.steps(folder / f"{name}.txt")
        if any("sample" in step.command for step in steps):
            transcript.make_sample(directory / "sample")
        for step in steps:
            printed = transcript.run(step.command, folder, directory)
            assert is_correct(step.output, printed), f"{version}:\n{printed}"


@pytest.mark.parametrize("version", released.VERSIONS)
def test_only_a_resumed_quickstart_may_report_a_crash(version, folders):
    _, resumed, fresh = transcript.steps(folders[version] / "quickstart.txt")
    for step in (resumed, fresh):
        first = re.sub("SyntaxError: Missing.*", "HostDied: killed", step.output)
        last = re.sub("SyntaxError: unknown.*", "HostDied: killed", step.output)
        for printed in (first, last.partition('  File "')[0]):
            assert is_correct(step.output, printed) == (step is resumed)
            assert not is_correct(step.output, printed.replace("0 lost", "1 lost"))
