"""A forked child reconnects on first use, whether or not Python's fork hooks have run."""

import sys
from contextlib import nullcontext

import pytest

from embedq import Broker
from embedq.storage.inspect import check
from tests import processes
from tests.platforms import needs

pytestmark = [pytest.mark.slow, needs("fork")]

PRELUDE = """
import asyncio, ctypes, multiprocessing, os, sys, threading
from embedq import Broker, ForkedBroker

path = sys.argv[1]
broker = Broker(path)
orders = broker.queue("orders", str)

def c_fork():
    # Reinitialize the interpreter, but without embedq's hook.
    broker.wait_until_served()
    getpid, pid = os.getpid, os.getpid()
    os.getpid = lambda: pid
    try:
        return os.fork()
    finally:
        os.getpid = getpid

def in_child(function, fork=os.fork):
    if (child := fork()) == 0:
        function()
        sys.exit(0)
    assert os.waitpid(child, 0)[1] == 0
"""


def run(path, source):
    """Run a program, and return the bodies that remain in the queue."""
    script = path.with_name("program.py")
    script.write_text(PRELUDE + source)
    command = [sys.executable, "-W", "ignore::DeprecationWarning", script, path]
    done = processes.run(command, capture_output=True, text=True)
    # The host reports the children that a pool terminates.
    errors = [line for line in done.stderr.splitlines() if "0 deliveries had started" not in line]
    assert (done.returncode, errors) == (0, [])
    assert not [each for each in check(path).findings if each.severity == "damage"]
    with Broker(path) as broker:
        return [message.body.decode() for message in broker.queue("orders").peek(100)]


@pytest.mark.parametrize("fork", ["os.fork", "c_fork"])
@pytest.mark.parametrize("role", ["host", "client"])
def test_child_reconnects_but_cannot_settle_an_inherited_delivery(path, fork, role):
    source = f"""
broker.override(role={role!r})
if broker.settings.role == "client":
    host = Broker(path)
    host.start()
orders.put("held")
delivery, backend = orders.get(), broker.backend

def settle():
    try:
        delivery.ack()
    except ForkedBroker:
        return
    sys.exit("the child settled the delivery")

def put():
    orders.put("child")
    assert broker.backend is not backend and broker.backend.host_pid == os.getppid()
    in_child(lambda: asyncio.run(orders.aput("grandchild")), {fork})

for action in (settle, put, broker.stop, lambda: None):
    in_child(action, {fork})
delivery.ack()
orders.put("parent")
broker.stop()
"""
    assert run(path, source) == ["child", "grandchild", "parent"]


def test_multiprocessing_pool_enqueues_while_the_server_is_starting(path):
    source = """
@broker.job
def double(number: int) -> int:
    return 2 * number

def call(number):
    assert not broker.running
    return double.enqueue(number).result(60)

with broker, multiprocessing.get_context("fork").Pool(2) as pool:
    orders.put(str(pool.map(call, range(4))))
"""
    assert run(path, source) == ["[0, 2, 4, 6]"]


def test_child_runs_consumers_although_locks_were_held_during_the_fork(path):
    source = """
@broker.job
def name() -> str:
    return "child"

def consume():
    with broker:
        orders.put(name.enqueue().result(60))

def hold():
    with broker.holder.lock, broker.jobs.scheduler._lock:
        held.set()
        finished.wait()

orders.put("parent")
held, finished = threading.Event(), threading.Event()
threading.Thread(target=hold, daemon=True).start()
held.wait()
in_child(consume)
finished.set()
"""
    assert run(path, source) == ["parent", "child"]


@pytest.mark.parametrize("role", ["host", "client"])
def test_fork_does_not_wait_for_an_import_that_registers_fork_hooks(path, role):
    # Python would run the module's hook after the fork, without its hook before the fork.
    source = f"""
importing, forking = threading.Event(), threading.Event()

class DelayUntilFork:
    def find_spec(name, *_):
        if name == "concurrent.futures.thread":
            importing.set()
            if threading.current_thread() is not threading.main_thread():
                forking.wait()

sys.meta_path.insert(0, DelayUntilFork)
orders.put("parent")
assert importing.wait({processes.TIMEOUT_S})
os.register_at_fork(before=forking.set)
in_child(lambda: orders.put("child"))
"""
    with Broker(path) if role == "client" else nullcontext():
        assert run(path, source) == ["parent", "child"]


def test_children_of_a_process_pool_and_its_owner_leave_the_pool_running(path):
    source = """
tasks = broker.queue("tasks", str)

@tasks.consumer(pool="process")
def handle(text: str) -> None:
    in_child(lambda: orders.put(text))

if __name__ == "__main__":
    with broker:
        tasks.put("first")
        tasks.join()
        in_child(lambda: tasks.put("second"))
        tasks.join()
"""
    assert run(path, source) == ["first", "second"]


@pytest.mark.parametrize("connected", [False, True], ids=["first use", "failover"])
@pytest.mark.parametrize("busy", [False, True], ids=["idle", "during a commit"])
def test_child_takes_over_and_other_processes_see_its_writes(path, busy, connected):
    source = f"""
import subprocess
COUNT = "import sqlite3, sys; print(len([*sqlite3.connect(sys.argv[1]).execute(sys.argv[2])]))"
orders.put("parent")
orders.peek()
broker.wait_until_served()
engine = broker.backend
ours, theirs = multiprocessing.Pipe()
lock = engine.writer.lock
if {busy}:
    lock.acquire()
    engine.store.connection.execute("BEGIN IMMEDIATE")
else:
    engine.maintenance.stop()
if (child := os.fork()) == 0:
    if {connected}:
        orders.stats()
    theirs.send("ready")
    theirs.recv()
    orders.put("child")
    assert (broker.backend.host_pid != os.getpid()) == {busy}
    count = subprocess.check_output([sys.executable, "-c", COUNT, path, "SELECT * FROM msg"])
    assert int(count) == 2
    broker.stop()
    sys.exit(0)
if {busy}:
    engine.store.connection.execute("ROLLBACK")
    lock.release()
ours.recv()
broker.stop()
ours.send("stopped")
assert os.waitpid(child, 0)[1] == 0
"""
    assert run(path, source) == ["parent", "child"]


@pytest.mark.parametrize("parent", ["host", "absent"])
def test_multiprocessing_child_closes_its_broker_when_it_returns(path, parent):
    source = f"""
warnings = []
for name in ("worker_died", "unclean_start"):
    broker.on(name, warnings.append)
if {parent == "host"}:
    orders.put("parent")
    broker.wait_until_served()
child = multiprocessing.get_context("fork").Process(target=orders.put, args=("child",))
child.start()
child.join()
assert not [name for name in os.listdir(path + ".ipc") if name.endswith(".marks")]
broker.backend.events.flush()
assert not warnings, warnings
"""
    assert run(path, source)[-1] == "child"


def test_thread_of_a_multiprocessing_child_can_put_after_the_target_returns(path):
    source = """
def late():
    threading.main_thread().join()
    orders.put("thread")

def target():
    orders.put("target")
    threading.Thread(target=late).start()

broker.start()
child = multiprocessing.get_context("fork").Process(target=target)
child.start()
child.join()
"""
    assert run(path, source) == ["target", "thread"]
