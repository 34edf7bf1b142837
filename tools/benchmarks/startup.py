"""The run time of a script that imports a library, stores one message and exits.

The scripts can import only the two libraries and their dependencies. huey imports the drivers of
all its backends that are installed, which would make it several times slower.
"""

import subprocess
import venv
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from time import perf_counter

from benchmarks.measure import Case, Run

_SCRIPTS = {
    "script: put ms": 'from embedq import Broker\nBroker("q.db").queue("q").put("hello")',
    "script: enqueue ms": (
        'from embedq import Broker\nbroker = Broker("jobs.db")\n'
        '@broker.job\ndef work(text): ...\nwork.enqueue("hello")'
    ),
    "script: huey ms": (
        'from huey import SqliteHuey\nhuey = SqliteHuey(filename="huey.db", fsync=True)\n'
        '@huey.task()\ndef work(text): ...\nwork("hello")'
    ),
}


def _interpreter(folder: Path) -> Path:
    """Create a virtual environment with links to the packages, and return its interpreter."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    for name in ("embedq", "msgspec", "zmq", "huey"):
        spec = find_spec(name)
        if spec is None or spec.origin is None:
            raise ModuleNotFoundError(f"{name} is not installed; use `tools/dev.py bench`")
        (packages / name).symlink_to(Path(spec.origin).resolve().parent)
        if (libraries := Path(spec.origin).parents[1] / f"py{name}.libs").exists():
            (packages / libraries.name).symlink_to(libraries)
    return folder / "bin" / "python"


def scripts(run: Run) -> dict[str, float]:
    """Run the scripts in turn. The first run creates the database and bytecode, and is ignored."""
    python = _interpreter(run.folder / "venv")
    samples: dict[str, list[float]] = {label: [] for label in _SCRIPTS}
    for _ in range(1 + run.count(20)):
        for label, source in _SCRIPTS.items():
            script = run.folder / "script.py"
            script.write_text(source)
            started = perf_counter()
            subprocess.run([python, "-E", script], cwd=run.folder, check=True)
            samples[label].append(1000 * (perf_counter() - started))
    return {label: median(times[1:]) for label, times in samples.items()}


CASES: dict[str, Case] = {"scripts": scripts}
RATIOS = [(label, "script: huey ms") for label in ("script: put ms", "script: enqueue ms")]
