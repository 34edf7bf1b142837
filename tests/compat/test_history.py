"""Every release is tested, and a clone that lacks one does not pass silently."""

import re
import shutil

import pytest

import embedq
from tests import released
from tests.platforms import WINDOWS, needs
from tests.repositories import git

pytestmark = [
    needs("support in earlier releases"),
    pytest.mark.skipif(not WINDOWS and shutil.which("git") is None, reason="git is not installed"),
]


@pytest.fixture
def shallow_clone(tmp_path, monkeypatch):
    """A clone of depth 1, whose missing commit is the release "1.0"."""
    origin, clone = tmp_path / "origin", tmp_path / "clone"
    git(tmp_path, "init", "-q", "origin")
    for version in ("1.0", "2.0"):
        (origin / "version").write_text(version)
        git(origin, "add", "version")
        git(origin, "commit", "-qm", version)
    git(tmp_path, "clone", "-q", "--depth=1", origin.as_uri(), "clone")
    monkeypatch.setattr(released, "ROOT", clone)
    monkeypatch.setattr(released, "COMMITS", {"1.0": git(origin, "rev-parse", "HEAD~")})
    return clone


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail), ("", pytest.skip)])
def test_shallow_clone_fails_in_ci_and_skips_elsewhere(
    shallow_clone, tmp_path, monkeypatch, ci, outcome
):
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        released.extract(tmp_path, "1.0", "version")
    assert raised.type is outcome.Exception
    (advice,) = re.findall(r"`git (fetch .*?)`", str(raised.value))
    git(shallow_clone, *advice.split())
    released.extract(tmp_path, "1.0", "version")
    assert (tmp_path / "version").read_text() == "1.0"


def test_every_earlier_version_in_the_changelog_is_tested():
    changelog = (released.ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    versions = re.findall(r"^## (\S+)", changelog, re.MULTILINE)
    assert versions == [embedq.__version__.partition(".dev")[0], *reversed(released.COMMITS)]
