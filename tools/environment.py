"""Create and update the checkout's virtual environment, using only the standard library."""

from __future__ import annotations

import hashlib
import json
import os
import stat
import subprocess
import sys
import time
import tomllib
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

if sys.platform == "win32":
    import msvcrt

    #: The interpreter of a virtual environment.
    PYTHON = Path("Scripts", "python.exe")

    def try_lock(descriptor: int) -> None:
        """Lock a file until it is closed. Raises PermissionError if it is already locked."""
        msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)

else:
    import fcntl

    PYTHON = Path("bin", "python")

    def try_lock(descriptor: int) -> None:
        """Lock a file until it is closed. Raises BlockingIOError if it is already locked."""
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


ROOT = Path(__file__).resolve().parent.parent
CONSTRAINTS = "constraints.txt"
#: The lowest versions that pyproject.toml allows for the package, its extras and its tests.
LOWEST_CONSTRAINTS = "constraints-lowest.txt"
#: The versions for the dependency group "embedding", which constraints.txt omits.
EMBEDDING_CONSTRAINTS = "constraints-embedding.txt"
STAMP = "embedq-stamp.json"

# Debian and Ubuntu ship ensurepip in a separate package.
VENV_HINT = "on Debian and Ubuntu: apt-get install python{0}.{1}-venv (or python3-venv)"


class SetupError(Exception):
    """The environment cannot be prepared."""


class Needs(NamedTuple):
    """The dependency groups and extras to install."""

    groups: tuple[str, ...] = ()
    extras: tuple[str, ...] = ()


class Project(NamedTuple):
    """The parts of pyproject.toml that affect installation."""

    extras: Mapping[str, Sequence[str]]
    groups: Mapping[str, Sequence[object]]
    digest: str

    @classmethod
    def read(cls, path: Path, constraints: str = CONSTRAINTS) -> Project:
        """Read a pyproject.toml and a constraints file in the same folder."""
        data: dict[str, Any] = tomllib.loads(path.read_text(encoding="utf-8"))
        parts = [data.get(table) for table in ("build-system", "project", "dependency-groups")]
        hatch = data.get("tool", {}).get("hatch", {})
        parts.append(hatch)
        if "version" in hatch:  # The installed metadata has a copy of the version.
            parts.append((path.parent / hatch["version"]["path"]).read_text(encoding="utf-8"))
        parts.append(path.with_name(constraints).read_text(encoding="utf-8"))
        text = json.dumps(parts, sort_keys=True)
        return cls(
            extras=data["project"].get("optional-dependencies", {}),
            groups=data.get("dependency-groups", {}),
            digest=hashlib.sha256(text.encode()).hexdigest(),
        )

    def install_arguments(self, needs: Needs) -> list[str]:
        """Build the arguments of `pip install` for the project and its needs.

        Raises:
            SetupError: a group or an extra that is needed is not declared.
        """
        for extra in needs.extras:
            if extra not in self.extras:
                known = ", ".join(self.extras)
                raise SetupError(f"pyproject.toml has no extra {extra!r}; it has: {known}")
        project = str(ROOT) + (f"[{','.join(needs.extras)}]" if needs.extras else "")
        return ["--editable", project, *self.requirements(needs.groups)]

    def requirements(self, groups: Sequence[str]) -> list[str]:
        """List the requirements of dependency groups, following `include-group`.

        pip supports groups from 25.1, but Python 3.11 bundles an older version.
        """
        found: set[str] = set()
        todo = list(groups)
        seen: set[str] = set()
        while todo:
            name = todo.pop()
            if name in seen:
                continue
            seen.add(name)
            if name not in self.groups:
                raise SetupError(f"pyproject.toml has no dependency group {name!r}")
            for entry in self.groups[name]:
                if isinstance(entry, str):
                    found.add(entry)
                elif isinstance(entry, dict) and "include-group" in entry:
                    todo.append(str(entry["include-group"]))
                else:
                    raise SetupError(f"dependency group {name!r} has an unknown entry: {entry!r}")
        return sorted(found)


class Environment:
    """The virtual environment of this work tree: `.venv`, or the folder in EMBEDQ_VENV."""

    def __init__(
        self, folder: Path, report: Callable[[str], None], constraints: str = CONSTRAINTS
    ) -> None:
        self.folder = folder
        self.constraints = constraints
        self.report = report
        self.python = folder / PYTHON

    def prepare(self, needs: Needs) -> None:
        """Install the dependencies, unless they are installed already.

        Concurrent calls are serialized with a file lock. Raises SetupError on failure.
        """
        project = Project.read(ROOT / "pyproject.toml", self.constraints)
        if self.stamped(project, needs):
            return
        with self.locked():
            if self.stamped(project, needs):
                return
            installed = self.installed()
            # Keep the groups and extras that earlier commands installed.
            needs = Needs(
                tuple(sorted({*needs.groups, *installed.groups})),
                tuple(sorted({*needs.extras, *installed.extras})),
            )
            arguments = project.install_arguments(needs)
            if not self.usable():
                self.report(f"creating {self.folder} with Python {sys.version.split()[0]}")
                self.create()
            (self.folder / STAMP).unlink(missing_ok=True)
            self.report("installing embedq and its dependencies (the first time takes a minute)")
            if "spark" in needs.extras and "spark" not in installed.extras:
                self.report(
                    "this includes PySpark (0.9 GB), whose first build takes a few minutes"
                )
            self.install(arguments)
            self.write_stamp(project, needs)

    def read_stamp(self) -> dict[str, object]:
        """Return the record of the last installation, or an empty dict if it is unreadable."""
        try:
            stamp = json.loads((self.folder / STAMP).read_text(encoding="utf-8"))
        except (OSError, ValueError):
            return {}
        return stamp if isinstance(stamp, dict) else {}

    def installed(self) -> Needs:
        """List the groups and extras that a usable environment already has."""
        stamp = self.read_stamp() if self.usable() else {}
        groups, extras = stamp.get("groups"), stamp.get("extras")
        return Needs(
            tuple(map(str, groups)) if isinstance(groups, list) else (),
            tuple(map(str, extras)) if isinstance(extras, list) else (),
        )

    def stamped(self, project: Project, needs: Needs) -> bool:
        """Return whether the last installation is current and covers `needs`."""
        if self.read_stamp().get("pyproject") != project.digest or not self.usable():
            return False
        has = self.installed()
        return set(needs.groups) <= set(has.groups) and set(needs.extras) <= set(has.extras)

    def usable(self) -> bool:
        """Return whether the environment was created at this path for this Python version."""
        if not self.python.exists():
            return False
        here = self.read_stamp().get("folder", str(self.folder))
        return here == str(self.folder) and self.version() == tuple(sys.version_info[:2])

    def version(self) -> tuple[int, int] | None:
        """Read the Python version an environment was made with from its pyvenv.cfg."""
        try:
            lines = (self.folder / "pyvenv.cfg").read_text(encoding="utf-8").splitlines()
        except OSError:
            return None
        for line in lines:
            key, _, value = (part.strip() for part in line.partition("="))
            if key in {"version", "version_info"}:
                major, minor = value.split(".")[:2]
                return int(major), int(minor)
        return None

    def create(self) -> None:
        """Create an empty environment with pip. Raises SetupError on failure."""
        # An environment cannot replace itself, so use its base interpreter.
        base = os.path.realpath(getattr(sys, "_base_executable", sys.executable))
        python = base if self.is_running() else sys.executable
        if run([python, "-c", "import ensurepip, venv"], quiet=True) != 0:
            hint = VENV_HINT.format(*sys.version_info[:2])
            raise SetupError(f"{python} cannot make virtual environments; {hint}")
        if self.folder.exists() and not (self.folder / "pyvenv.cfg").exists():
            # `venv --clear` would delete the contents of an unrelated folder.
            raise SetupError(f"{self.folder} is not a virtual environment; remove it yourself")
        if run([python, "-m", "venv", "--clear", str(self.folder)]) != 0:
            raise SetupError(f"{python} -m venv failed (see its output above)")

    def install(self, arguments: Sequence[str]) -> None:
        """Install with pip.

        Raises:
            SetupError: pip failed.
        """
        pip = [str(self.python), "-m", "pip"]
        # Environments that other tools make may come without pip.
        if run([*pip, "--version"], quiet=True) != 0:
            run([str(self.python), "-m", "ensurepip"], quiet=True)
        options = ["--quiet", "--no-input", "--disable-pip-version-check"]
        options += ["--constraint", str(ROOT / self.constraints)]
        if not os.environ.get("PYTHONDONTWRITEBYTECODE"):
            # Most installed modules are never imported, so compile them on demand.
            options.append("--no-compile")
        if run([*pip, "install", *options, *arguments]) != 0:
            raise SetupError(
                "pip failed (see its output above). Check the network connection; "
                f"to start over, remove {self.folder}"
            )

    def write_stamp(self, project: Project, needs: Needs) -> None:
        """Atomically record what was installed."""
        stamp = {
            "folder": str(self.folder),
            "pyproject": project.digest,
            "groups": list(needs.groups),
            "extras": list(needs.extras),
        }
        fresh = self.folder / (STAMP + ".new")
        fresh.write_text(json.dumps(stamp, indent=2) + "\n", encoding="utf-8")
        fresh.replace(self.folder / STAMP)

    def is_running(self) -> bool:
        """Return whether this process runs inside the environment."""
        return Path(sys.prefix).resolve() == self.folder.resolve()

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the environment. The lock file is outside the folder, which may be replaced."""
        self.folder.parent.mkdir(parents=True, exist_ok=True)
        with self.folder.with_name(self.folder.name + ".lock").open("a", encoding="utf-8") as lock:
            for attempt in count():
                with suppress(BlockingIOError, PermissionError):
                    try_lock(lock.fileno())
                    break
                if attempt == 0:
                    self.report(f"another dev.py is preparing {self.folder}; waiting for it")
                time.sleep(0.1)
            yield

    def variables(self) -> dict[str, str]:
        """Build the environment variables of an activated environment."""
        variables = dict(os.environ)
        variables.pop("PYTHONHOME", None)
        variables["VIRTUAL_ENV"] = str(self.folder)
        path = variables.get("PATH", os.defpath)
        variables["PATH"] = str(self.python.parent) + os.pathsep + path
        if paths := self.hidden_import_paths():
            inherited = filter(None, [variables.get("PYTHONPATH")])
            variables["PYTHONPATH"] = os.pathsep.join([*inherited, *paths])
        return variables

    def hidden_import_paths(self) -> list[str]:
        """Return the folders of the editable installation if Python would ignore them.

        Python skips hidden .pth files, and iCloud Drive hides all files in `.venv`. PYTHONPATH is
        not set otherwise, because the tests of the wheel must not import from the checkout.
        """
        return [
            line
            for file in self.folder.glob("lib/*/site-packages/*embedq*.pth")
            if is_hidden(file)
            for line in file.read_text(encoding="utf-8").splitlines()
        ]


def is_hidden(file: Path) -> bool:
    """Return whether a file has the hidden flag of macOS."""
    return bool(getattr(file.stat(), "st_flags", 0) & stat.UF_HIDDEN)


def run(command: Sequence[str], *, quiet: bool = False) -> int:
    """Run a program with its output on stderr, or nowhere, and return its exit code."""
    output = subprocess.DEVNULL if quiet else sys.stderr
    return subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
