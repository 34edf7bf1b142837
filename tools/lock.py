"""Regenerate the constraints files from pyproject.toml. Arguments go to `uv pip compile`.

uv is used because it resolves for all supported Python versions at once; pip resolves only for
the running one. Existing pins are kept unless `--upgrade` is given.
"""

import subprocess
import sys
import venv
from pathlib import Path
from tempfile import TemporaryDirectory

from environment import (
    CONSTRAINTS,
    EMBEDDING_CONSTRAINTS,
    LOWEST_CONSTRAINTS,
    PYTHON,
    ROOT,
    Project,
)

OPTIONS = "--quiet --universal --python-version=3.11 --no-annotate --no-header"


def main() -> int:
    """Install uv into a temporary environment and run it."""
    names = Project.read(ROOT / "pyproject.toml").groups
    groups = [f"--group={name}" for name in names if name != "embedding"]
    with TemporaryDirectory() as folder:
        venv.create(folder, with_pip=True)
        python = str(Path(folder, PYTHON))
        subprocess.run([python, "-m", "pip", "install", "--quiet", "uv"], check=True)
        command = [python, "-m", "uv", "pip", "compile", "pyproject.toml", *OPTIONS.split()]
        for options in (
            ["-o", CONSTRAINTS, "--all-extras", *groups],
            [
                "-o",
                LOWEST_CONSTRAINTS,
                "--all-extras",
                "--group=test",
                "--resolution=lowest-direct",
            ],
            ["-o", EMBEDDING_CONSTRAINTS, "--extra=web", "--extra=zbus", "--group=embedding"],
        ):
            if status := subprocess.call([*command, *options, *sys.argv[1:]], cwd=ROOT):
                return status
    return 0


if __name__ == "__main__":
    sys.exit(main())
