"""Run each engine operation with its first, second, third … write or sync failing."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest

from embedq.broker.host import open_engine
from tests.reliability.harness.engine_kills import DatabaseHistory, ForkServer, fork_server
from tests.reliability.harness.engine_workload import RecordedCalls
from tests.reliability.harness.events import Closed, Event
from tests.reliability.harness.fork_server import PAD, Job
from tests.reliability.harness.single_operation import BACKUP, SEEN, WAITING, Observations, prepare
from tests.reliability.harness.snapshot import read

needs_strace = pytest.mark.system("strace")


@cache
def sqlite_sync_call() -> str:
    """Return the system call that SQLite syncs with, which depends on how it was built."""
    code = "import sqlite3; sqlite3.connect('probe.db').execute('CREATE TABLE t (a)')"
    command = ["strace", "-e", "trace=fdatasync", sys.executable, "-c", code]
    with TemporaryDirectory() as folder:
        traced = subprocess.run(command, cwd=folder, capture_output=True, check=True, timeout=60)
    return "fdatasync" if b"fdatasync(" in traced.stderr else "fsync"


def at_call(call: str, effect: str, number: int, paths: Sequence[str] = ()) -> list[str]:
    """Return a command prefix that injects `effect` into each thread's n-th system call.

    `effect` is, for example, "signal=KILL" or "error=EIO". If `paths` are given, only calls on
    them are counted.
    """
    only = [word for path in paths for word in ("-P", path)]
    what = ["-e", f"trace={call}", "-e", f"inject={call}:{effect}:when={number}"]
    # --seccomp-bpf is much faster, but with it strace 6.1 does not inject signals.
    fast = ["--seccomp-bpf"] if effect.startswith("error=") else []
    return ["strace", "-f", "-qq", *fast, "-o", os.devnull, *only, *what]


CALLS = (
    "put",
    "put_large",
    "put_many",
    "put_drafts",
    "claim",
    "ack",
    "fail",
    "reject",
    "release",
    "pair_ack",
    "pair_reject",
    "cancel",
    "checkpoint",
    "backup",
    "close",
    "open",
)

#: (system call, error)
FAULTS = (("pwrite64", "EIO"), ("pwrite64", "ENOSPC"), ("fdatasync", "EIO"), ("fsync", "EIO"))

#: An upper bound on the system calls of one operation.
_MAX_CALLS = 160

#: The first tag that a child uses.
_FIRST = 100_000

#: Operations that must succeed on a full disk.
_PASS = frozenset(CALLS) - {"put", "put_large", "put_many", "put_drafts", "backup", "open"}


@dataclass
class Outcome:
    """The number of injected faults, how many reached the caller, and the problems found."""

    faults: int = 0
    refused: int = 0
    problems: list[str] = field(default_factory=list)


class Cases:
    """Runs operations with one kind of fault. `stride` applies from the third system call on."""

    stride = 1

    def __init__(self, program: ForkServer, folder: Path, call: str, error: str) -> None:
        self._program = program
        self._case = folder / "case"
        self._call = call
        self._error = error
        self._template = folder / "template"
        self._history: list[Event] = []
        self._make_template()

    def _make_template(self) -> None:
        self._template.mkdir(mode=0o700)
        with open_engine(self._template / "q.db", maintenance=False) as engine:
            prepare(RecordedCalls(engine, self._history.append))

    def every(self, kind: str, **options: object) -> Outcome:
        """Fail the n-th system call for increasing n, until the operation completes without it.

        Stops at the first problem. `options` are passed to `Job`.
        """
        outcome = Outcome()
        job = Job(
            path=str(self._case / "q.db"),
            kind=kind,
            first=_FIRST,
            call=self._call,
            **options,
        )
        before = self._before(job)
        for number in (*range(1, 3), *range(3, _MAX_CALLS, self.stride)):
            pad = _MAX_CALLS - before - number
            exact = msgspec.structs.replace(job, pad=pad, probes=number + 2)
            seen, problems = self._once(exact)
            where = f"{kind}: {self._call} number {number}, {self._error}: "
            outcome.problems += [where + problem for problem in problems]
            if problems or not seen.fired:
                return outcome
            outcome.faults += 1
            outcome.refused += bool(seen.result)
        raise AssertionError(f"{kind} makes more than {_MAX_CALLS} calls of {self._call}")

    def _before(self, job: Job) -> int:
        """Count the system calls that precede the operation under test."""
        if job.kind == "open":
            return 0
        self._renew()
        _, status = self._program.run(msgspec.structs.replace(job, pad=_MAX_CALLS))
        assert status == 0
        return _MAX_CALLS - self._seen().before

    def _renew(self) -> None:
        shutil.rmtree(self._case, ignore_errors=True)
        shutil.copytree(self._template, self._case)

    def _seen(self) -> Observations:
        return msgspec.json.decode((self._case / SEEN).read_bytes(), type=Observations)

    def _once(self, job: Job) -> tuple[Observations, list[str]]:
        self._renew()
        one = DatabaseHistory(self._case / "q.db")
        one.feed([*self._history, Closed()])
        one.checker.adopt(read(one.path, check=False))
        events, status = self._program.run(job)
        if status:
            return Observations(), [f"the child exited with {status}"]
        seen = self._seen()
        one.feed(events)
        problems = [*self._check_errors(job.kind, seen), *one.check(drain=True)]
        if job.kind == "backup":
            problems += self._backup_problems(seen)
        return seen, problems

    def _check_errors(self, kind: str, seen: Observations) -> Iterator[str]:
        full = self._error == "ENOSPC"
        expected = {"store_full"} if full else {"store_failed"}
        if full and kind in _PASS:
            expected = set()  # deleting the ballast file frees space
        if seen.result and seen.result not in expected:
            yield f"the caller got {seen.result}"
        if seen.result and not seen.fired:
            yield f"refused with {seen.result} before the fault"
        if kind in {"open", "close"}:
            return
        if (full or kind == "backup" or not seen.fired) and seen.final:
            yield f"puts did not recover: {seen.later!r}, {seen.round!r}, {seen.final!r}"
        if not full and kind != "backup" and seen.fired and seen.later != "store_failed":
            # The state of the disk is unknown after an I/O error, so the store must stop.
            yield f"the store kept running: {seen.result!r}, {seen.later!r}"

    def _backup_problems(self, seen: Observations) -> Iterator[str]:
        target = self._case / BACKUP
        if target.with_name(f"{BACKUP}.part").exists():
            yield "a partial backup was left"
        if not target.exists():
            if not seen.result:
                yield "there is no backup"
        elif seen.result and self._call != "fsync":
            # Only the directory sync happens after the rename.
            yield f"a backup that ended with {seen.result!r} exists"
        else:
            copy = read(target)
            yield from copy.damage
            if len(copy.messages) != 2 * WAITING:
                yield f"the backup holds {len(copy.messages)} messages"


@contextmanager
def cases(folder: Path, call: str, error: str) -> Iterator[Cases]:
    """Run the worker under strace with one kind of fault."""
    case = folder / "case"
    paths = [
        str(case / name)
        for name in ("q.db", "q.db-wal", PAD, BACKUP, f"{BACKUP}.part", f"{BACKUP}.part-journal")
    ]
    if call == "fsync":
        paths.append(str(case))  # the directory is synced too
    with fork_server(*at_call(call, f"error={error}", _MAX_CALLS, paths)) as program:
        yield Cases(program, folder, call, error)
