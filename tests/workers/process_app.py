"""A generated application module that both the test and its worker processes import."""

from __future__ import annotations

import importlib
import os
import signal
import sys
import uuid
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from textwrap import indent
from types import ModuleType
from typing import Any, Self

from embedq import Broker, Queue
from embedq.platform.processes import process_table
from embedq.telemetry.catalogue import CATALOGUE
from embedq.telemetry.events import Notice
from embedq.workers.pools.process_pool import ProcessPool
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

HEAD = """
import asyncio, ctypes, os, re, signal, socket, sys, threading, time
from pathlib import Path
from embedq import Batch, Broker, Delivery, Reject, Retry, RetryPolicy
from embedq.workers.child.worker_context import is_worker

FOLDER = Path(__file__).parent
broker = Broker(FOLDER / "app.db", grace="20s")
AT_ONCE = RetryPolicy(base=0, cap=0)

def note(*words):
    if sys.platform == "win32":  # where O_APPEND is not atomic, unlike FILE_APPEND_DATA
        import _winapi, msvcrt
        fd = msvcrt.open_osfhandle(_winapi.CreateFile(str(FOLDER / "out"), 4, 7, 0, 4, 0, 0), 0)
    else:
        fd = os.open(FOLDER / "out", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(fd, (" ".join(map(str, words)) + "\\n").encode())
    os.close(fd)

"""


def until(condition: Callable[[], object], what: str = "", timeout: float = TIMEOUT_S) -> None:
    wait_until(condition, timeout, interval=0.01, description=what)


def is_running(pid: int) -> bool:
    """Whether a process exists and is not a zombie."""
    if sys.platform == "darwin":
        return any(each.pid == pid for each in process_table())
    try:
        os.kill(pid, 0)
        stat = Path(f"/proc/{pid}/stat").read_text("ascii", "replace")
    except ProcessLookupError:
        return False
    except FileNotFoundError:
        return not Path("/proc/self").exists()
    return stat.rpartition(")")[2].split()[0] != "Z"


def records(folder: Path) -> list[list[str]]:
    """Return the lines that handlers wrote with `note`, split into words."""
    out = folder / "out"
    return [line.split() for line in out.read_text().splitlines()] if out.exists() else []


def in_workers_only(fault: str) -> str:
    """Guard a planted fault so that it does not affect the test process."""
    return "if is_worker():\n" + indent(fault, "    ") if fault else ""


class App:
    """Runs the broker defined by `source`. The `planted` code runs only in its workers."""

    def __init__(self, folder: Path, source: str, planted: str = "") -> None:
        self.folder = folder
        name = f"pooled_{uuid.uuid4().hex}"
        (folder / f"{name}.py").write_text(HEAD + in_workers_only(planted) + source)
        sys.path.insert(0, str(folder))
        try:
            self.module: ModuleType = importlib.import_module(name)
        except BaseException:
            sys.path.remove(str(folder))
            raise
        self.broker: Broker = self.module.broker
        self.notices: list[Notice] = []
        self.broker.on("*", self.notices.append)
        self.seen: set[int] = set()

    def __enter__(self) -> Self:
        self.broker.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.seen.update(self.pids)
        try:
            self.broker.stop()
        finally:
            sys.path.remove(str(self.folder))
            left = [pid for pid in self.seen if is_running(pid)]
            for pid in left:
                os.kill(pid, signal.SIGKILL)
        assert not left, "a worker outlived its application"
        for notice in self.notices:  # Check worker events against the catalogue.
            assert set(notice.fields) == set(CATALOGUE[notice.name].fields), notice
            assert None not in notice.fields.values(), notice

    @property
    def pools(self) -> list[ProcessPool]:
        manager = self.broker._runner
        assert manager is not None
        return [pool for pool in manager.pools if isinstance(pool, ProcessPool)]

    @property
    def pids(self) -> list[int]:
        if self.broker._runner is None:
            return []
        found = [pid for pool in self.pools for pid in pool.pids]
        self.seen.update(found)
        return found

    def put(self, queue: str, *bodies: object) -> None:
        self.broker.queue(queue).put_many(list(bodies))

    def records(self) -> list[list[str]]:
        return records(self.folder)

    def events(self, event: str) -> list[dict[str, Any]]:
        """Return the fields of all events of a name."""
        return [dict(notice.fields) for notice in list(self.notices) if notice.name == event]

    def wait(self, *queues: str) -> None:
        """Wait until queues are empty."""
        for queue in map(self.broker.queue, queues):
            until(partial(self._is_empty, queue), f"{queue} is empty")

    @staticmethod
    def _is_empty(queue: Queue[Any]) -> bool:
        return not queue.stats().length

    def dead_letters(self, queue: str) -> Sequence[Any]:
        return list(self.broker.queue(queue).dead.list())
