"""The recorded duration of each test case, in seconds of one core.

A test run saves its measurements in `.reports/`, so that it does not change the selection of the
next run. `python3 tools/dev.py durations` runs this module, which moves them to `tests/`.
"""

import sys
from itertools import groupby
from pathlib import Path

RECORDED = Path("tests")
MEASURED = Path(".reports")
FILE = "durations.txt"
WINDOWS_FILE = "durations-windows.txt"
HEADER = "# Milliseconds per case, in the order of collection. See CONTRIBUTING.md to update them."


def read(file):
    """Return a list of seconds for each test function.

    A case that was not measured has None, and one that is only for another platform has 0.
    """
    durations, path = {}, ""
    for line in file.read_text("utf-8").splitlines() if file.exists() else ():
        if line.startswith(" "):
            name, *cases = line.split()
            durations[f"{path}::{name}"] = [None if ms == "-" else int(ms) / 1000 for ms in cases]
        else:
            path = line
    return durations


def write(file, durations):
    lines = [HEADER]
    for path, names in groupby(sorted(durations), lambda name: name.partition("::")[0]):
        lines.append(path)
        for name in names:
            cases = " ".join(map(_format, durations[name]))
            lines.append(f" {name.partition('::')[2]} {cases}")
    file.parent.mkdir(exist_ok=True)
    file.write_text("\n".join(lines) + "\n", "utf-8", newline="\n")


def _format(seconds):
    if not seconds:
        return "-" if seconds is None else "0"
    return f"{max(1, float(f'{seconds * 1000:.2g}')):.0f}"


def update(root, file, measured):
    """Add measurements to a file, and remove the functions that no longer exist."""
    durations = read(file)
    for name, cases in measured.items():
        before = durations.get(name, [])
        if len(before) != len(cases):
            before = cases
        durations[name] = [
            old if new is None else new for old, new in zip(before, cases, strict=True)
        ]
    paths = {root / name.partition("::")[0] for name in durations}
    sources = {path: path.read_text("utf-8") for path in paths if path.exists()}

    def exists(name):
        path, *classes, function = name.split("::")
        # A class can inherit its tests from another file.
        return (classes or [function])[0] in sources.get(root / path, "")

    write(file, {name: cases for name, cases in durations.items() if exists(name)})


def main(root):
    names = [name for name in (FILE, WINDOWS_FILE) if (root / MEASURED / name).exists()]
    if not names:
        sys.exit(f"{MEASURED} has no measurements; run `.ci/run full` on an idle machine first")
    for name in names:
        measured = read(root / MEASURED / name)
        update(root, root / RECORDED / name, measured)
        (root / MEASURED / name).unlink()
        sys.stdout.write(f"updated {len(measured)} functions in {RECORDED / name}\n")


if __name__ == "__main__":
    main(Path.cwd())
