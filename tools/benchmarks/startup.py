"""The CPU time of short processes: a script that stores one message, a command and a pool worker.

The scripts can import only the two libraries and their dependencies. huey imports the drivers of
all its backends that are installed, which would make it several times slower.
"""

import resource
import subprocess
import venv
from importlib.util import find_spec
from pathlib import Path
from statistics import median

from benchmarks.measure import Case, Run

_SCRIPTS = {
    "script: put CPU ms": 'from embedq import Broker\nBroker("q.db").queue("q").put("hello")',
    "script: enqueue CPU ms": (
        'from embedq import Broker\nbroker = Broker("jobs.db")\n'
        '@broker.job\ndef work(text): ...\nwork.enqueue("hello")'
    ),
    "script: huey CPU ms": (
        'from huey import SqliteHuey\nhuey = SqliteHuey(filename="huey.db", fsync=True)\n'
        '@huey.task()\ndef work(text): ...\nwork("hello")'
    ),
}
_LIST_JOBS = ("-m", "embedq", "jobs", "list", "--db", "jobs.db")
#: Prints the CPU time that a new worker process has used when its first job starts.
_WORKER = """
import time
from embedq import Broker
broker = Broker("pool.db")

@broker.job(pool="process", concurrency=1)
def cpu_time():
    return time.process_time()

if __name__ == "__main__":
    with broker:
        print(cpu_time.enqueue().result(60))
"""


def _interpreter(folder: Path, *peers: str) -> Path:
    """Create a virtual environment with embedq and `peers`, and return its interpreter."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    for name in ("embedq", "msgspec", "zmq", "click", "webencodings", *peers):
        spec = find_spec(name)
        if spec is None or spec.origin is None:
            raise ModuleNotFoundError(f"{name} is not installed; use `tools/dev.py bench`")
        (packages / name).symlink_to(Path(spec.origin).resolve().parent)
        if (libraries := Path(spec.origin).parents[1] / f"py{name}.libs").exists():
            (packages / libraries.name).symlink_to(libraries)
    return folder / "bin" / "python"


def _cpu_ms(folder: Path, *command: str | Path) -> float:
    """Run a command, and return its user and system time."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, cwd=folder, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def scripts(run: Run) -> dict[str, float]:
    """Run the scripts in turn. The first run creates the database and bytecode, and is ignored."""
    python, script = _interpreter(run.folder / "venv", "huey"), run.folder / "script.py"
    samples: dict[str, list[float]] = {label: [] for label in _SCRIPTS}
    for _ in range(1 + run.count(20)):
        for label in sorted(_SCRIPTS, reverse=run.is_reversed):
            script.write_text(_SCRIPTS[label])
            samples[label].append(_cpu_ms(run.folder, python, "-E", script))
    return {label: median(times[1:]) for label, times in samples.items()}


def list_jobs(run: Run) -> float:
    """Run `embedq jobs list` on a database with one job and no host."""
    python, script = _interpreter(run.folder / "venv"), run.folder / "script.py"
    script.write_text(_SCRIPTS["script: enqueue CPU ms"])
    _cpu_ms(run.folder, python, "-E", script)
    times = [_cpu_ms(run.folder, python, "-E", *_LIST_JOBS) for _ in range(1 + run.count(10))]
    return median(times[1:])


def pool_worker(run: Run) -> float:
    """Start a pool with one worker process, and run one job."""
    python, script = _interpreter(run.folder / "venv"), run.folder / "script.py"
    script.write_text(_WORKER)
    times = [
        1000 * float(subprocess.check_output([python, "-E", script], cwd=run.folder))
        for _ in range(1 + run.count(5))
    ]
    return median(times[1:])


CASES: dict[str, Case] = {
    "scripts": scripts,
    "embedq jobs list: CPU ms": list_jobs,
    "pool worker until its first job: CPU ms": pool_worker,
}
RATIOS = [(f"script: {name} CPU ms", "script: huey CPU ms") for name in ("put", "enqueue")]
