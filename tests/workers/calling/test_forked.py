"""Handlers that call os.fork."""

import signal
import sys
from pathlib import Path

import pytest

from tests import processes
from tests.platforms import needs

pytestmark = [pytest.mark.slow, needs("fork")]

PROGRAM = """
import os, signal, sys, threading, warnings
from embedq import Broker, EmbedqError, RetryPolicy

warnings.simplefilter("ignore")  # newer Pythons warn about forking with threads
broker = Broker(sys.argv[1], grace="10s")
orders = broker.queue("orders", str, retry=RetryPolicy(max_attempts=1))
reader, writer = os.pipe()

def in_child(what, delivery):
    if what == "exits":
        sys.exit(5)
    if what == "raises":
        raise LookupError("in the child")
    if what == "says why":
        sys.exit("why")
    if what == "uses":
        uses = [lambda: broker.queue("other").put("x"), delivery.ack, orders.stats, broker.stop]
        for use in uses:
            try:
                use()
                print("works", flush=True)
            except EmbedqError as error:
                print(type(error).__name__, flush=True)
    if what == "terminated":
        os.write(writer, b"x")
        threading.Event().wait(20)
    if what == "leaves":
        with broker:
            pass

def parent(child, what):
    if what == "terminated":
        os.read(reader, 1)
        os.kill(child, signal.SIGTERM)
    _, status = os.waitpid(child, 0)
    print(what, os.waitstatus_to_exitcode(status), flush=True)

def handle(what, delivery):
    child = os.fork()
    if child:
        parent(child, what)
        broker.stop()
    else:
        in_child(what, delivery)

async def ahandle(what, delivery):
    handle(what, delivery)

orders.consumer(ahandle if sys.argv[2] == "async" else handle)
orders.put(sys.argv[3])
report = broker.run()
print(report.released, report.stuck)
broker.start()
print(orders.stats().stored, orders.stats().dead)
"""


@pytest.mark.parametrize("kind", ["thread", "async"])
@pytest.mark.parametrize(
    ("what", "code", "expected"),
    [
        ("returns", 0, ""),
        ("exits", 5, ""),
        ("says why", 1, "why"),
        ("raises", 1, "LookupError: in the child"),
        ("uses", 0, "works\nForkedBroker\nworks\nworks\n"),
        ("terminated", -signal.SIGTERM, ""),
        ("leaves", 0, ""),
    ],
)
def test_forked_child_exits_like_a_program_without_affecting_the_parent(
    tmp_path: Path, what: str, code: int, expected: str, kind: str
) -> None:
    path = tmp_path / "q.db"
    done = processes.run(
        [sys.executable, "-c", PROGRAM, str(path), kind, what],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    printed = done.stdout + done.stderr
    assert f"\n{what} {code}\n" in f"\n{done.stdout}", printed
    assert expected in printed
    assert done.stdout.endswith("0 0\n0 0\n"), printed
    assert done.returncode == 0


MAIN = """
import os, sys, threading, time, warnings
from embedq import Broker

warnings.simplefilter("ignore")
broker = Broker(sys.argv[1])
orders = broker.queue("orders", str)
seen = []
orders.consumer(seen.append)
with broker:
    child = os.fork()
    if not child:
        sys.exit(4)  # leaves the block, in the child
    _, status = os.waitpid(child, 0)
    print(os.waitstatus_to_exitcode(status))
    orders.put("after")
    for _ in range(4000):
        if seen:
            break
        threading.Event().wait(0.005)
    print(seen)
"""


def test_forked_child_leaves_the_with_block_without_draining(tmp_path: Path):
    done = processes.run(
        [sys.executable, "-c", MAIN, str(tmp_path / "q.db")],
        capture_output=True,
        text=True,
        check=False,
        timeout=25,  # Shorter than the default grace period.
    )
    assert (done.stdout, done.stderr) == ("4\n['after']\n", "")


def test_forked_child_exits_even_if_flushing_fails(tmp_path: Path):
    program = (
        "import os, sys\nfrom embedq.workers.calling.runner import exit_forked_child\n"
        "if not os.fork():\n"
        "    sys.stdout.close()\n    exit_forked_child(None)\n"
        "print(os.waitstatus_to_exitcode(os.wait()[1]))\n"
    )
    done = processes.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=25
    )
    assert done.stdout == "1\n"
