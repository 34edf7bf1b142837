"""Extract earlier releases from the git history, for compatibility tests."""

import io
import os
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
COMMITS = {
    "0.1.0": "64d084c91ede97d9bf6ac35e361dbdb3c1ed4eca",
    "0.2.0": "30eeb01aa6bcf2bc7243bf4bb0430fbf1f767430",
}


def environment(folder: Path, version: str) -> dict[str, str]:
    """Unpack a release into `folder` and return an environment that imports it."""
    extract(folder, version, "embedq", "pyspark_embedq", "transports")
    return {**os.environ, "PYTHONPATH": f"{folder}{os.pathsep}{folder / 'transports'}"}


def examples(folder: Path, version: str) -> Path:
    """Unpack the examples of a release into `folder` and return their directory."""
    extract(folder, version, "examples")
    return folder / "examples"


def extract(folder: Path, version: str, *paths: str) -> None:
    """Unpack some directories of a release into `folder`."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    archive = subprocess.run(
        ["git", "archive", "--format=zip", COMMITS[version], *paths],
        cwd=ROOT,
        capture_output=True,
        check=False,
    )
    if archive.returncode:
        pytest.skip(f"only on a clone whose history contains commit {COMMITS[version][:7]}")
    zipfile.ZipFile(io.BytesIO(archive.stdout)).extractall(folder)
