"""The host and the client of a cell. The only argument is the role, "host" or "client".

Both read `settings.json` in their working directory, and run until their input ends. A line of
input makes the client finish its load.
"""

import ctypes
import json
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import embedq
from tests.reliability.stalls import planted
from tests.reliability.stalls.cells import Cell
from tests.reliability.stalls.journal import Journal

POLL_S = 0.05
STEP_S = 1.0
#: Tells the host and the worker processes that the load must end.
FINISH = Path("finish")

role = sys.argv[1]
settings = json.loads(Path("settings.json").read_text())
cell = Cell(**settings["cell"])
journal = Journal(Path())
planted.plant(settings["planted"], role)

broker = embedq.Broker(**settings[role])
messages = broker.queue("messages", bytes)
finishing = threading.Event()


def wait_for(condition):
    while not condition():
        time.sleep(POLL_S)


def hold_gil_on_request():
    """Hold the GIL from the creation of a named pipe until its writer closes it."""
    pipe = Path(f"gil-{os.getpid()}")
    wait_for(pipe.exists)
    ctypes.PyDLL(None).system(f"cat {pipe}".encode())  # PyDLL keeps the GIL


def key_of(body):
    return body.rstrip().decode()


def record_failure(key, error):
    journal.record("failed", key, f"{type(error).__name__}: {error}")


def put_repeatedly(thread):
    # The threads start in turn, because a client sends simultaneous puts as one message.
    pause_s = cell.load.pause_s * thread / cell.load.threads
    for number in count():
        if finishing.wait(pause_s):
            return
        key = f"put {thread}.{number}"
        journal.record("called", key)
        try:
            messages.put(key.encode().ljust(cell.load.body_bytes))
        except Exception as error:  # noqa: BLE001
            record_failure(key, error)
        else:
            journal.record("confirmed", key)
        pause_s = cell.load.pause_s


def consume(body: bytes, delivery: embedq.Delivery[bytes]) -> None:
    journal.record("stored", key_of(body), delivery.id)
    journal.record("ran", key_of(body))


def run_step(key: str, seconds: float) -> bool:
    """Return whether this is the last step of its workflow."""
    journal.record("ran", key)
    if not FINISH.exists():
        time.sleep(seconds)
    return FINISH.exists()


def run_workflow(number: int) -> None:
    if cell.party == "worker":
        journal.record("connected", "worker", broker.backend.route)
    journal.record("ran", f"workflow {number}")
    # The durations differ, so that the client sends each step in a separate message.
    seconds = STEP_S * (1 + number / cell.workflows)
    for step in count():
        is_last = embedq.step(f"step{step}", run_step, f"step {number}.{step}", seconds)
        if is_last:
            return


def started_workflows():
    return {each.key for each in journal.find("ran") if each.key.startswith("workflow")}


def record_stored_messages():
    if cell.load.is_consumed:
        messages.join()
    after = 0
    while page := messages.peek(100, after):
        for message in page:
            journal.record("stored", key_of(message.body), message.id)
        after = page[-1].seq


def run_client():
    if cell.load.events:
        broker.on("dead", lambda _: None)
    with broker, ThreadPoolExecutor(cell.load.threads) as pool:
        handles = [workflow.enqueue(number) for number in range(cell.workflows)]
        wait_for(lambda: len(started_workflows()) == cell.workflows)
        messages.stats()  # connects, even if nothing else has
        threads = [pool.submit(put_repeatedly, each) for each in range(cell.load.threads)]
        journal.record("connected", role, broker.backend.route)
        journal.record("ready", role, broker.backend.host_pid)
        sys.stdin.readline()
        finishing.set()
        FINISH.touch()
        for thread in threads:
            thread.result()
        for number, handle in enumerate(handles):
            try:
                handle.result()
            except Exception as error:  # noqa: BLE001
                record_failure(f"workflow {number}", error)
        record_stored_messages()
        journal.record("finished")
        sys.stdin.read()


def reject(_: int) -> None:
    raise embedq.Reject("this message only causes an event")


def emit_events(rejected):
    """Cause `dead` events during the stall, one at a time, so that the host cannot batch them."""
    wait_for(lambda: journal.find("stalled"))
    for number in range(cell.load.events):
        if FINISH.exists():
            return
        rejected.put(number)
        rejected.join()
    journal.record("emitted")


def run_host():
    if cell.load.events:
        rejected = broker.queue("rejected", int)
        rejected.consumer(reject)
    with broker, ThreadPoolExecutor(1) as pool:
        broker.wait_until_served()
        emitter = pool.submit(emit_events, rejected) if cell.load.events else None
        journal.record("ready", role, broker.backend.host_pid)
        sys.stdin.read()
        if emitter:
            emitter.result()


# Worker processes import this module, and need the same declarations as the client.
if role == "client" and cell.workflows:
    pool_kind = "process" if cell.party == "worker" else None
    workflow = broker.job(name="workflow", concurrency=cell.workflows, pool=pool_kind)(
        run_workflow
    )
if role == "client" and cell.load.is_consumed:
    messages.consumer(concurrency=4)(consume)
if cell.method == "gil":
    threading.Thread(target=hold_gil_on_request, daemon=True).start()

if __name__ == "__main__":
    if role == "host":
        run_host()
    else:
        run_client()
