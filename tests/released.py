"""Extract earlier releases from the git history, for compatibility tests."""

import io
import os
import shutil
import subprocess
import tempfile
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import pytest

from tests.platforms import require
from tests.processes import STARTUP

ROOT = Path(__file__).resolve().parent.parent
#: The commit of each release, oldest first.
COMMITS = {
    "0.1.0": "64d084c91ede97d9bf6ac35e361dbdb3c1ed4eca",
    "0.2.0": "30eeb01aa6bcf2bc7243bf4bb0430fbf1f767430",
    "0.3.0": "8902c9200807e08a178ab9b71a23a6edd7240c50",
    "0.4.0": "cd9a76a83c0cb46dd276d0362d937160d7fcd0a6",
    "0.5.0": "c2a888fb6075896ef04400882e2cb66a3ac82976",
    "0.6.0": "2e2112ab9bd2d3fac84643bc881eb49ed2aedba2",
    "0.7.0": "fb762e36ea445ca4a550e6fd39773459a1068de2",
    "0.8.0": "f01e0b52943b05d1c7795c665e17b8e6a7f00a27",
    "0.9.0": "6a1c27d37e7283132f56aeeaa1ae2f26c2785188",
    "0.10.0": "e1f24ac58a351f2a05afd0ee2700e8ec52616218",
}
#: Newest first, because CI runs only the first case of a slow test on each store.
VERSIONS = list(reversed(COMMITS))
#: The first release that writes each storage format.
FORMATS = {2: "0.1.0", 3: "0.3.0", 4: "0.4.0", 5: "0.5.0"}
#: The last commit that wrote file format 1, before the first release.
FORMAT_1_COMMIT = "4fe19b3f616033183e60c90a2b70a7f731b75332"


def since(version: str) -> list[str]:
    """Return a release and all later ones, newest first."""
    return VERSIONS[: VERSIONS.index(version) + 1]


def before(version: str) -> list[str]:
    """Return the releases that precede a release, newest first."""
    return VERSIONS[VERSIONS.index(version) + 1 :]


def format_of(version: str) -> int:
    """Return the storage format that a release writes."""
    return max(number for number, first in FORMATS.items() if version in since(first))


def environment(folder: Path, version: str) -> dict[str, str]:
    """Unpack a release as `folder`, unless that exists. Return an environment that imports it."""
    if not folder.exists():
        unpacked = Path(tempfile.mkdtemp(dir=folder.parent))
        extract(unpacked, version, "embedq", "pyspark_embedq", "transports")
        with suppress(OSError):  # Another test process has unpacked it meanwhile.
            unpacked.rename(folder)
    assert (folder / "embedq").is_dir(), f"{folder} exists, but contains no release"
    paths = (folder, folder / "transports", STARTUP)
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths))}


def extract(folder: Path, version: str, *paths: str) -> None:
    """Unpack some directories of a release or a commit into `folder`."""
    require("support in earlier releases")
    commit = COMMITS.get(version, version)
    if shutil.which("git") is None:
        _unavailable("the compatibility tests need git; install it")
    archive = subprocess.run(
        ["git", "archive", "--format=zip", commit, *paths],
        cwd=ROOT,
        capture_output=True,
        check=False,
    )
    if archive.returncode:
        _unavailable(
            f"the compatibility tests need commit {commit[:7]}, which git cannot read "
            f"({archive.stderr.decode(errors='replace').strip()}); in a shallow clone, run "
            "`git fetch --unshallow`, or set `fetch-depth: 0` for actions/checkout"
        )
    zipfile.ZipFile(io.BytesIO(archive.stdout)).extractall(folder)


def _unavailable(reason: str) -> NoReturn:
    """Fail the test in CI, and skip it elsewhere."""
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)
