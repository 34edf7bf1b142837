"""A fork server whose children run the jobs that the harnesses kill.

It reads one JSON job per input line, and prints the child's pid, its events and its exit status.
Forking avoids the imports, which take ten times as long as a job. It is safe because the server
never opens a store.

`strace -e inject=…:when=N` counts system calls per thread. A child therefore first makes `pad`
dummy calls, which moves call N to the position that the harness wants.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import msgspec

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.limits import LIMITS
from embedq.storage import schema
from embedq.storage.connection import Durability
from embedq.storage.ops import Op
from embedq.storage.sqlite import SqliteStore, open_store
from embedq.storage.writer import Task
from embedq.support.database_url import is_postgres_url
from tests.reliability.harness import job_workload, vfs_recorder
from tests.reliability.harness.engine_workload import RecordedCalls, mix, script
from tests.reliability.harness.events import Call, Closed, Elapsed, Event, Result, line_of
from tests.reliability.harness.launcher import BROKER_MODULES, preload

#: The file that receives the dummy calls.
PAD = "pad"
_HOST_MODULES = (
    *BROKER_MODULES,
    "tests.reliability.harness.broker_host",
    "tests.reliability.harness.workflow_host",
)


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """A child's task.

    `kind` is "mix" or "script" (engine_workload), "mixed" or "mixed drain" (broker_host), "jobs"
    (job_workload), "workflows" or "workflows drain" (workflow_host),
    "migrate", or the name of a single operation (single_operation).
    """

    path: str
    kind: str
    seed: str = ""
    threads: int = 1
    first: int = 1  # lowest tag and call id
    durability: Durability = "full"
    small: bool = False  # small limits, for frequent checkpoints and loads
    steps: int = 0  # total for all threads; 0 runs until killed
    planted: str = ""  # a fault that the harness must detect
    close: bool = True  # close the engine at the end
    contended: bool = False  # commit and pad in the writer thread
    pad: int = 0
    probes: int = 0  # dummy calls that reveal whether the fault has fired
    call: str = ""  # the counted system call: pwrite64, fdatasync or fsync
    trace: str = ""  # a file that receives SQLite's file operations and the events


class Started(msgspec.Struct, frozen=True, array_like=True, tag="started"):
    pid: int


class Ended(msgspec.Struct, frozen=True, array_like=True, tag="ended"):
    """The child's exit code, negative for a signal."""

    status: int


class EarlyConfirmation(RecordedCalls):
    """A planted fault that confirms puts before they are committed."""

    def _make(self, call: Call, act: Callable[[], Result]) -> Result | None:
        if call.name != "put":
            return super()._make(call, act)
        self.log(call)
        self.log(Result(call.id))
        return act()


def say(message: Event | Started | Ended) -> None:
    """Write an unbuffered line."""
    line = line_of(message) if isinstance(message, Event) else _encode(message)
    if os.write(1, line) != len(line):
        raise OSError("short write")


def _encode(message: Started | Ended) -> bytes:
    return msgspec.json.encode(message) + b"\n"


_CALLS: dict[str, Callable[[int], object]] = {
    "pwrite64": lambda fd: os.pwrite(fd, b"x", 0),
    "fdatasync": getattr(os, "fdatasync", os.fsync),  # macOS has no fdatasync
    "fsync": os.fsync,
}


def pad(job: Job, calls: int) -> int:
    """Make dummy system calls until one fails.

    Returns the number of calls made, negated if the last one failed.
    """
    if not calls:
        return 0
    fd = os.open(Path(job.path).with_name(PAD), os.O_CREAT | os.O_WRONLY, 0o600)
    try:
        for number in range(1, calls + 1):
            try:
                _CALLS[job.call](fd)
            except OSError:
                return -number
        return calls
    finally:
        os.close(fd)


class Padding(Task):
    """Makes dummy system calls in the thread that commits it."""

    def __init__(self, job: Job, calls: int) -> None:
        super().__init__()
        self.job = job
        self.calls = calls
        self.made = 0

    def prepare(self) -> Sequence[Op]:
        self.made = pad(self.job, self.calls)
        return ()

    def apply(self) -> None:
        pass


class ContendedCalls(RecordedCalls):
    """Forces every commit through the writer thread."""

    def _make(self, call: Call, act: Callable[[], Result]) -> Result | None:
        self.engine.writer._contended = True
        return super()._make(call, act)


def engine_of(job: Job) -> Engine:
    limits = LIMITS
    if job.small:
        limits = replace(LIMITS, checkpoint_pages=20, load_chunk=5, head_max=8)
    if job.planted == "no-ballast":
        limits = replace(limits, ballast_bytes=0)
    engine = open_engine(job.path, durability=job.durability, limits=limits, maintenance=False)
    store = engine.store
    assert isinstance(store, SqliteStore)
    if job.planted == "sync-off":
        store.connection.execute("PRAGMA synchronous=OFF")
    elif job.planted == "no-stop":
        store.stop = lambda reason: None
    return engine


def calls_of(job: Job, engine: Engine, log: Callable[[Event], object]) -> RecordedCalls:
    if job.planted == "early":
        return EarlyConfirmation(engine, log, job.first)
    return (ContendedCalls if job.contended else RecordedCalls)(engine, log, job.first)


def migrate(job: Job) -> None:
    """Open and close the store, and write nothing else."""
    if job.planted == "no-transaction":
        schema._transaction = lambda connection: nullcontext()
    pad(job, job.pad)
    open_store(job.path, durability=job.durability).close(clean=True)


def work(job: Job, log: Callable[[Event], object]) -> None:
    if job.kind == "migrate":
        migrate(job)
        return
    if job.kind == "jobs":
        job_workload.run(job.path, log, job.planted)
        return
    if job.kind.startswith("workflows"):
        from tests.reliability.harness.workflow_host import WorkflowHost

        WorkflowHost(job, log).run()
        return
    if job.kind.startswith("mixed"):
        from tests.reliability.harness.broker_host import BrokerHost

        BrokerHost(job, log).run()
        return
    if job.kind not in {"mix", "script"}:
        from tests.reliability.harness.single_operation import single

        single(job, log)
        return
    if not job.contended:
        pad(job, job.pad)
    engine = engine_of(job)
    calls = calls_of(job, engine, log)
    if job.contended:
        engine.writer._contended = True
        engine.writer.run(Padding(job, job.pad))
    if job.kind == "script":
        script(calls)
    else:
        engine.maintenance.start()
        steps = iter(range(job.steps))
        keep_running = (lambda: next(steps, None) is not None) if job.steps else (lambda: True)
        mix(calls, job.seed, job.threads, keep_running)
    if job.close:
        log(Elapsed())  # closing releases the leases
        engine.close()
        log(Closed())
    else:
        # Exit without cleanup, like a kill.
        os._exit(0)


def child(job: Job) -> None:
    """Run a job in a forked child and exit."""
    code = 1
    try:
        say(Started(os.getpid()))  # sent by the child, so that it precedes the events
        work(job, vfs_recorder.Recorder(job.trace).log if job.trace else say)
        code = 0
    except BaseException:
        logging.getLogger("worker").exception("the job failed: %s", job)
    finally:
        os._exit(code)


def main() -> None:
    logging.getLogger("embedq").setLevel(logging.CRITICAL)  # store failures are expected
    preload(["encodings.ascii", "tests.reliability.harness.single_operation"])
    decode = msgspec.json.Decoder(Job).decode
    for line in sys.stdin.buffer:
        job = decode(line)
        if job.kind.startswith(("mixed", "workflows")):
            preload(_HOST_MODULES)
        if is_postgres_url(job.path):
            preload(["psycopg", "embedq.storage.postgres.store"])
        pid = os.fork()
        if pid == 0:
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            child(job)
        _, status = os.waitpid(pid, 0)
        say(Ended(os.waitstatus_to_exitcode(status)))


if __name__ == "__main__":
    main()
