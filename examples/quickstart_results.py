"""The input files, result table, simulated crash and summary of quickstart.py."""

import io
import os
import shlex
import shutil
import sqlite3
import subprocess
import sys
import sysconfig
import threading
from pathlib import Path

from embedq import DeadLetter

FOLDER = Path("quickstart-data")
#: Files that no version of Python 3 can parse. They become the demo's dead letters.
INVALID_FILES = {"python2.py": 'print "hello"\n', "truncated.py": "def total(prices,\n"}


def default_files() -> list[str]:
    """Write the invalid files, and return them after the top-level standard library modules."""
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    for name, source in INVALID_FILES.items():
        paths.append(FOLDER.resolve() / name)
        paths[-1].write_text(source, encoding="utf-8")
    return [str(path) for path in paths]


def python_files(folder: str) -> list[str]:
    """Return the Python files under a folder, excluding site-packages."""
    found = Path(folder).resolve().rglob("*.py")
    files = sorted(str(path) for path in found if "site-packages" not in path.parts)
    return files or sys.exit(f"there are no Python files in {folder}")


def make_folder() -> None:
    """Create the data folder, deleting the data of a finished run."""
    if (FOLDER / "finished").exists():
        shutil.rmtree(FOLDER)
    FOLDER.mkdir(exist_ok=True)


class Results:
    """A SQLite table with one row per file."""

    crash_at: float | None = None  # the row count at which the process kills itself

    def open(self) -> None:
        """Open or create the table."""
        self._lock = threading.Lock()
        self._database = sqlite3.connect(FOLDER / "results.sqlite", check_same_thread=False)
        columns = "file TEXT PRIMARY KEY, definitions INTEGER, attempt INTEGER"
        self._database.execute(f"CREATE TABLE IF NOT EXISTS result ({columns})")

    def save(self, file: str, definitions: int, attempt: int) -> None:
        """Store or replace the row of a file."""
        row = (file, definitions, attempt)
        with self._lock:
            with self._database:
                self._database.execute("INSERT OR REPLACE INTO result VALUES (?, ?, ?)", row)
            (count,) = self._database.execute("SELECT count(*) FROM result").fetchone()
            if self.crash_at is not None and count >= self.crash_at:
                # The result is saved but the message is not acknowledged yet.
                os.write(1, b"\ncrashing with SIGKILL; run again without --crash to resume\n")
                os.kill(os.getpid(), 9)  # SIGKILL; on Windows, the process is terminated

    def rows(self) -> list[tuple[str, int, int]]:
        """Return all rows."""
        with self._lock:
            return self._database.execute("SELECT * FROM result").fetchall()


def dead_show_command(letter: DeadLetter) -> str:
    """Return the command that shows a dead letter. It needs no activated virtual environment."""
    words = [sys.executable, "-m", "embedq", "--db", str(FOLDER / "queue.db")]
    words += ["dead", "show", "files", str(letter.number)]
    if sys.platform == "win32":
        return subprocess.list2cmdline(words)
    return shlex.join(words)


def summary(results: Results, files: list[str], letters: list[DeadLetter]) -> int:
    """Print the results. Return 1 unless every file was either counted or dead-lettered."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # errors quote text in any language
    counted = {row[0]: row for row in results.rows()}
    dead = {letter.body.decode(): letter for letter in letters}
    for name, letter in sorted(dead.items()):
        short_name = Path(*Path(name).parts[-2:])
        print(f"dead after {len(letter.attempts)} attempts: {short_name}")
        if error := letter.attempts[-1].error:
            print(f"    {error.type}: {error.message}")
    lost = len(set(files) - counted.keys() - dead.keys())
    both = len(counted.keys() & dead.keys())
    print(f"{len(files):,} files: {len(counted):,} counted, {len(dead):,} dead letters", end="")
    print(f", {lost:,} lost, {both:,} counted and dead")
    print(f"{sum(row[1] for row in counted.values()):,} functions and classes")
    if again := len([row for row in counted.values() if row[2] > 1]):
        print(f"{again:,} files were interrupted by the crash, redelivered and counted once")
    if letters:
        print(f"to see the attempts and tracebacks of a dead letter, run this in {Path.cwd()}:")
        print(f"    {dead_show_command(letters[0])}")
    (FOLDER / "finished").touch()
    return int(bool(lost or both))
