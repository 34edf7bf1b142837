"""Run a sample project under a real web server with several workers."""

from __future__ import annotations

import http.client
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from embedq import Broker
from embedq.platform.processes import process_table
from embedq.storage.disk.lockfile import owner_of
from tests.app.harness import all_messages, wait_until
from tests.processes import PYTHONPATH, TIMEOUT_S

ROOT = Path(__file__).parents[2]
HOOKS = ROOT / "examples" / "wsgi" / "gunicorn.conf.py"

#: PUT /orders/<text> is handled in a thread, PUT /heavy/<text> in a worker process.
SOURCE = """
import os, time, traceback
from embedq import Broker

broker = Broker(grace="10s")
queues = {{name: broker.queue(name, str) for name in ("orders", "heavy")}}
done = broker.queue("done")

def record(order):
    if order.endswith("slow"):
        with open(os.environ["EMBEDQ_PATH"] + ".began", "a") as began:
            began.write(f"{{order}}\\n")
        time.sleep(0.5)
    done.put({{"order": order, "pid": os.getpid(), "version": {version!r}}})

@queues["orders"].consumer(concurrency=2)
def move(order: str) -> None:
    record(order)

@queues["heavy"].consumer(pool="process")
def crunch(order: str) -> None:
    record(order)

def wsgi(environ, start_response):
    name, body = environ["PATH_INFO"].strip("/").split("/")
    queues[name].put(body)
    answer = str(os.getpid()).encode()
    start_response("202 Accepted", [("Content-Length", str(len(answer)))])
    return [answer]

async def asgi(scope, receive, send):
    if scope["type"] == "lifespan":
        await receive()
        try:
            async with broker.lifespan(None):
                await send({{"type": "lifespan.startup.complete"}})
                await receive()
        except Exception as error:  # otherwise the server would continue without a lifespan
            traceback.print_exc()
            await send({{"type": "lifespan.startup.failed", "message": repr(error)}})
            raise
        await send({{"type": "lifespan.shutdown.complete"}})
        return
    name, body = scope["path"].strip("/").split("/")
    await queues[name].aput(body)
    await send({{"type": "http.response.start", "status": 202, "headers": []}})
    await send({{"type": "http.response.body", "body": str(os.getpid()).encode()}})

if __name__ == "__main__":
    broker.run()
"""


def write(folder: Path, version: str = "v1") -> None:
    """Write the package `src/shop` and its gunicorn hooks."""
    package = folder / "src" / "shop"
    package.mkdir(parents=True, exist_ok=True)
    (package / "__init__.py").touch()
    (package / "web.py").write_text(SOURCE.format(version=version))
    hooks = HOOKS.read_text().replace("from shop import", "from shop.web import")
    (folder / "hooks.py").write_text(hooks)  # gunicorn would load gunicorn.conf.py implicitly


class WebServer:
    """A running server, observed over HTTP and through a client connection to its database."""

    def __init__(self, folder: Path, port: int, process: subprocess.Popen[bytes]) -> None:
        self.path = folder / "shop.db"
        self.log = folder / "log.txt"
        self.process = process
        self.accepted: list[str] = []
        self.accepting_pids: set[int] = set()
        self._port = port
        self._after = 0
        self._records: list[dict[str, Any]] = []
        self._client = Broker(self.path, role="client")

    def put(self, queue: str, body: str) -> bool:
        """Send a message over HTTP and return whether it was accepted."""
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=20)
        try:
            connection.request("PUT", f"/{queue}/{body}")
            response = connection.getresponse()
            if response.status != 202:
                return False
            self.accepting_pids.add(int(response.read()))
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()
        self.accepted.append(body)
        return True

    def put_both(self, *bodies: str) -> None:
        """Put each body into both queues."""
        for body in bodies:
            for queue in ("orders", "heavy"):
                wait_until(partial(self.put, queue, f"{queue}-{body}"), interval=0.05)

    def records(self) -> list[dict[str, Any]]:
        """Return the records that handlers have written so far."""
        done = self._client.queue("done")
        while messages := done.peek(1000, self._after):
            self._after = messages[-1].seq
            self._records += [json.loads(message.body) for message in messages]
        return self._records

    def handled(self) -> set[str]:
        return {record["order"] for record in self.records()}

    def versions(self, *orders: str) -> set[str]:
        """Return the code versions that handled these orders."""
        return {record["version"] for record in self.records() if record["order"] in orders}

    @property
    def host(self) -> int | None:
        """The pid of the host, or None."""
        owner = owner_of(self.path)
        return owner.pid if owner is not None and owner.alive else None

    @property
    def text(self) -> str:
        """The server's output."""
        return self.log.read_text("utf-8", "replace")

    def disconnect(self) -> None:
        self._client.stop()

    def wait_for_exit(self) -> int:
        """Wait until every process of the server has exited, and return the exit code."""
        code = self.process.wait(TIMEOUT_S)
        wait_until(lambda: not session_pids(self.process.pid), interval=0.05)
        return code

    def lost(self) -> set[str]:
        """After shutdown, return the accepted messages that are neither handled nor queued."""
        with Broker(self.path) as broker:
            done = {json.loads(each.body)["order"] for each in all_messages(broker.queue("done"))}
            waiting = {
                each.body.decode()
                for name in ("orders", "heavy")
                for each in broker.queue(name).peek(1000)
            }
        return set(self.accepted) - done - waiting


def slow_handlers_started(path: Path) -> int:
    """Return the number of slow handlers that have started."""
    records = path.with_name(f"{path.name}.began")
    return len(records.read_text().splitlines()) if records.exists() else 0


def session_pids(session: int) -> list[int]:
    """Return the pids of the live processes in a session."""
    found = []
    for each in process_table():
        with suppress(OSError):
            if os.getsid(each.pid) == session:
                found.append(each.pid)
    return found


def environment(folder: Path) -> dict[str, str]:
    """Return the server's environment. HOME is set because gunicorn creates a socket there."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("EMBEDQ_")}
    own = {"EMBEDQ_PATH": str(folder / "shop.db"), "HOME": str(folder), "PYTHONPATH": PYTHONPATH}
    # The bytecode cache cannot distinguish two versions written in the same second.
    return kept | own | {"PYTHONDONTWRITEBYTECODE": "1"}


@contextmanager
def run_server(
    folder: Path, command: Sequence[str], **variables: str
) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Run a server in `folder`, replacing `PORT` in the command with a free port.

    The server's output is attached to assertion failures.
    """
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    given = [argument.replace("PORT", str(port)) for argument in command]
    with (folder / "log.txt").open("wb") as log:
        process = subprocess.Popen(
            given if Path(given[0]).is_absolute() else [sys.executable, "-m", *given],
            env=environment(folder) | variables,
            cwd=folder,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        wait_until(lambda: is_listening(port) or process.poll() is not None)
        yield process, port
    except AssertionError as failure:
        failure.add_note((folder / "log.txt").read_text("utf-8", "replace"))
        raise
    finally:
        for pid in session_pids(process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait()


def is_listening(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=20).close()
    except OSError:
        return False
    return True


@contextmanager
def served(folder: Path, command: Sequence[str]) -> Iterator[WebServer]:
    """Serve the sample project and wait until it accepts messages."""
    with run_server(folder, command) as (process, port):
        server = WebServer(folder, port, process)
        try:
            wait_until(partial(server.put, "orders", "first"), interval=0.05)
            yield server
        finally:
            server.disconnect()
