"""The job guarantees J1 to J6 of docs/guarantees.md, for every pair of features.

Each row runs one scenario on a real broker and in the sandbox, and both must give the expected
observations. The sandbox has no processes and no timeouts, so there the job raises `Crash` instead
of killing its host, and `TimeoutError` instead of exceeding its timeout.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from contextvars import Context
from functools import partial
from itertools import combinations, pairwise, product
from typing import NamedTuple

import pytest

import embedq
from embedq import Broker, Reject, RetryPolicy, UniqueKeyHeld, astep, current_job, step
from embedq.ipc.routes import BY_PREFIX, DATABASE
from embedq.testing import Crash, Sandbox
from tests import processes
from tests.app.postgres_cluster import on_another_machine
from tests.jobs.deploy import LOCATION, declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.routes import every_store_and_route


class Row(NamedTuple):
    pool: str | None
    kind: str
    queue: str
    timeout: str | None
    limit: str | None
    unique: str | None
    steps: str | None
    waits: str | None
    event: str | None


VALUES = (
    (None, "process"),
    ("def", "async"),
    ("own", "shared"),
    (None, "timeout"),
    (None, "rate", "concurrency"),
    (None, "finish", "start"),
    (None, "steps"),
    (None, "waits"),  # gather, wait_for and sleep
    (None, "cancel", "redrive", "failover"),
)
#: A covering array: every pair of values is in some row. The columns are the fields of `Row`.
TABLE = """
    -        def    shared  timeout  rate         -       steps  waits  failover
    process  async  shared  -        rate         finish  steps  -      -
    process  def    shared  timeout  -            -       -      waits  -
    -        async  own     -        -            -       steps  waits  -
    -        def    shared  -        concurrency  start   steps  waits  -
    process  def    shared  timeout  concurrency  finish  -      waits  cancel
    -        async  shared  -        rate         start   -      waits  cancel
    -        def    own     -        -            -       steps  -      cancel
    process  async  own     timeout  -            start   -      -      failover
    -        async  own     -        concurrency  finish  steps  waits  failover
    process  async  shared  -        concurrency  -       -      -      redrive
    process  def    own     timeout  rate         start   steps  waits  redrive
    -        def    shared  -        -            finish  steps  waits  redrive
"""
ROWS = [
    Row(*(None if word == "-" else word for word in line.split()))
    for line in TABLE.strip().splitlines()
]
#: A slow machine can make any attempt time out, so no observation depends on attempt numbers.
JOB_TIMEOUT_S = 1.0
#: Long enough for calls to overlap if nothing prevents it.
WORK_S = 0.01
RATE, BURST = 14, 16
CHILDREN = 2
LIMITS = {"rate": {"rate_per_key": f"{RATE}/h"}, "concurrency": {"concurrency_per_key": 1}}
HOST = """
from tests.jobs.deploy import load
broker, _ = load()
with broker:
    print("ready", flush=True)
    input()
"""
app = None


class Application:
    """The jobs of one row, in any process."""

    def __init__(self, broker, row, sandboxed):
        global app  # noqa: PLW0603
        app = self
        self.broker, self.row, self.sandboxed = broker, row, sandboxed
        shared = {"queue": "work", "pool": row.pool, "concurrency": 2}
        self.job = broker.job(
            work if row.kind == "def" else awork,
            name="work",
            timeout=row.timeout and JOB_TIMEOUT_S,
            retry=RetryPolicy(None, base=0.01, cap=0.01),
            limit_key=lambda key, _role: key,
            **LIMITS.get(row.limit, {}),
            **shared,
        )
        if row.queue == "shared":
            broker.job(aother if row.kind == "def" else other, name="other", **shared)

    def using(self, key, **options):
        if self.row.unique:
            options |= {"unique_key": key, "unique_until": self.row.unique}
        return self.job.using(**options)

    def children(self):
        """Return calls that need the main call's concurrency slot, but not its rate."""
        key = "child" if self.row.limit == "rate" else "main"
        return [self.job.call(key, "child")] * CHILDREN

    def is_held(self, key):
        handle = self.using(key, delay="30d").enqueue(key, "probe")
        if not handle.duplicate:
            handle.cancel()
        return handle.duplicate


def record(event, value=None):
    with (folder() / "journal").open("ab", buffering=0) as journal:
        journal.write(json.dumps([event, value]).encode() + b"\n")
    return value


def journal(*events):
    path = folder() / "journal"
    entries = map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else ())
    return [entry for entry in entries if entry[0] in events]


def is_first(event):
    return not journal(event) and record(event, value=True)


def other():
    return "other"


async def aother():
    return "other"


def make_token():
    return record("step ran", os.urandom(4).hex())


def work(key: str, role: str) -> list:
    started = record(key, time.monotonic())
    if role != "main":
        while time.monotonic() < started + WORK_S:
            time.sleep(WORK_S)
        return [started, time.monotonic()]
    token = record("step returned", step("token", make_token)) if app.row.steps else None
    if app.row.waits:
        record("gathered", embedq.gather("children", app.children()))
        record("received", embedq.wait_for("approved", str))
        embedq.sleep("pause", WORK_S)
    if must_time_out():
        with suppress(Exception):
            current_job().cancelled.wait(TIMEOUT_S)
        return ["fallback"]
    return finish(token)


async def awork(key: str, role: str) -> list:
    started = record(key, time.monotonic())
    if role != "main":
        while time.monotonic() < started + WORK_S:  # noqa: ASYNC110
            await asyncio.sleep(WORK_S)
        return [started, time.monotonic()]
    token = record("step returned", await astep("token", make_token)) if app.row.steps else None
    if app.row.waits:
        record("gathered", await embedq.agather("children", app.children()))
        record("received", await embedq.await_for("approved", str))
        await embedq.asleep("pause", WORK_S)
    if must_time_out():
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return ["fallback"]
    return finish(token)


def must_time_out():
    found = app.row.timeout and is_first("timeout")
    if found and app.sandboxed:
        raise TimeoutError
    return found


def finish(token):
    """End an attempt of the main call: with the row's event, and afterwards with a result."""
    # The empty context is that of another producer. The call itself would enqueue its successor.
    record("held while running", Context().run(app.is_held, "main"))
    event = app.row.event
    if event == "cancel":
        app.broker.get_job(current_job().id).cancel(force=True)
    elif event == "redrive" and not journal("repaired"):
        raise Reject("not repaired")
    elif event == "failover" and is_first("failover"):
        if app.sandboxed:
            raise Crash
        os.killpg(journal("host")[0][1], signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)  # a worker process may be in another group
    return ["done", token]


def put_calls(count, name, *args):
    """Enqueue like a producer that does not know the job's options."""
    receipts = app.broker.queue("work").put_many([{"job": name, "args": args}] * count)
    return [app.broker.get_job(receipt.id) for receipt in receipts]


def succeeded(handles):
    return [status for each in handles if (status := each.status()).state == "succeeded"]


def have_succeeded(handles):
    """Check the last job first, so that a poll usually needs only one request."""
    return all(each.status().state == "succeeded" for each in reversed(handles))


def redrive(main, wait):
    """Redrive the main call. Return whether a waiting call with its key prevented that."""
    dead = app.broker.queue("work").dead
    wait(lambda: main.status().state == "failed")
    record("repaired")
    rival = app.using("main", delay="30d").enqueue("main", "rival")
    try:
        dead.redrive(main.id, strict=True)
    except UniqueKeyHeld:
        rival.cancel()
        dead.redrive(main.id)
        return True
    return False


def approve(main, wait):
    """Signal the main call once it waits for that. Return whether it held its key meanwhile."""
    wait(lambda: (waiting := main.status().waiting_for) and waiting.kind == "signal")
    is_held = app.is_held("main")
    assert main.signal("approved", "yes")
    return is_held


def observe(wait, take_over):
    """Run the scenario and return what a user can observe."""
    row, jobs, seen = app.row, app.broker.jobs, {}
    jobs.set_schedule("s", app.job, every="100ms", args=["tick", "tick"], overlap="skip")
    jobs.pause_schedule("s")
    app.using("waiting", delay="30d").enqueue("waiting", "waiting")
    burst = put_calls(BURST, "work", "burst", "burst")
    if row.limit == "rate":
        wait(lambda: len(journal("burst")) >= RATE)
    else:
        wait(lambda: have_succeeded(burst))
    wait(lambda: not jobs.list(state="running"))

    main = app.using("main").enqueue("main", "main")
    seen["J3 held while suspended"] = row.waits and approve(main, wait)
    if row.event == "failover":
        take_over()
    seen["J3 redrive refused"] = row.event == "redrive" and redrive(main, wait)
    wait(lambda: main.status().finished)

    later = put_calls(1, "work", "main", "follower")  # needs the main call's slot
    later += put_calls(BURST, "other") if row.queue == "shared" else []
    jobs.resume_schedule("s")
    wait(lambda: len(journal("tick")) > 1 and have_succeeded(later))
    jobs.remove_schedule("s")

    status, steps = main.status(), journal("step ran", "step returned")
    first = next((n for n, each in enumerate(steps) if each[0] == "step returned"), len(steps))
    token = steps[first][1] if steps else None
    spans = sorted(each.result for each in succeeded(burst))
    ticks = [t for each in jobs.list(limit=1000) if (t := each.headers.get("embedq-tick"))]
    children = [each for each in jobs.list(limit=1000)[::-1] if each.args[1:] == ["child"]]
    results = [jobs.status(each.id).result for each in children]
    return seen | {
        "J1 state": status.state,
        "J1 result of the last attempt": status.result == ["done", token],
        "J1 faults": [event for event, _ in journal("timeout", "failover", "repaired")],
        "J2 stored steps": [each.name for each in status.steps],
        "J2 step repeated or changed": any(each != steps[first] for each in steps[first:]),
        "J3 held while waiting": app.is_held("waiting"),
        "J3 held while running": journal("held while running")[-1][1],
        "J3 held when finished": app.is_held("main"),
        "J4 starts": len(journal("burst")) if row.limit == "rate" else len(spans),
        "J4 overlap": row.limit == "concurrency" and any(a[1] > b[0] for a, b in pairwise(spans)),
        "J5 tick repeated": len(set(ticks)) < len(ticks),
        "J5 schedules": jobs.schedules(),
        "J6 children": [(each.state, each.parent_id == status.id) for each in children],
        "J6 results in every run": {value == results for _, value in journal("gathered")},
        "J6 signal in every run": {value for _, value in journal("received")},
    }


def expected(row):
    faults = {"redrive": "repaired", "failover": "failover"}
    waits = ["children", "approved", "pause"] if row.waits else []
    return {
        "J1 state": "cancelled" if row.event == "cancel" else "succeeded",
        "J1 result of the last attempt": row.event != "cancel",
        "J1 faults": [each for each in (row.timeout, faults.get(row.event)) if each],
        "J2 stored steps": ["token", *waits] if row.steps else waits,
        "J2 step repeated or changed": False,
        "J3 redrive refused": row.event == "redrive" and row.unique is not None,
        "J3 held while waiting": row.unique is not None,
        "J3 held while running": row.unique == "finish",
        "J3 held while suspended": row.waits and row.unique == "finish",
        "J3 held when finished": False,
        "J4 starts": RATE if row.limit == "rate" else BURST,
        "J4 overlap": False,
        "J5 tick repeated": False,
        "J5 schedules": [],
        "J6 children": [("succeeded", True)] * CHILDREN if row.waits else [],
        "J6 results in every run": {True} if row.waits else set(),
        "J6 signal in every run": {"yes"} if row.waits else set(),
    }


def name_of(row):
    return "-".join(filter(None, row))


def test_table_covers_every_pair():
    covered = {pair for row in ROWS for pair in combinations(enumerate(row), 2)}
    assert covered == {
        pair for row in product(*VALUES) for pair in combinations(enumerate(row), 2)
    }


@pytest.mark.parametrize("row", ROWS, ids=name_of)
def test_sandbox(job_folder, row):
    with Sandbox() as sandbox:
        deploy(Application, row, True)

        def wait(condition):
            assert sandbox.run_until(condition, "1m")

        assert observe(wait, take_over=lambda: None) == expected(row)


@pytest.mark.slow
@every_store_and_route
@pytest.mark.parametrize("row", ROWS, ids=name_of)
def test_real_broker(job_location, route, row, monkeypatch):
    with ExitStack() as stack:
        if route == "database":  # the application has no host, so a failover replaces a worker
            stack.enter_context(Broker(job_location, role="host"))
            monkeypatch.setenv(LOCATION, on_another_machine(job_location))
            monkeypatch.setitem(BY_PREFIX, DATABASE.prefix, DATABASE._replace(lookup_s=0))
        broker, _ = deploy(Application, row, False)
        if row.event == "failover":
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            host = subprocess.Popen([sys.executable, "-c", HOST], start_new_session=True, **pipes)
            stack.enter_context(host)
            stack.callback(processes.kill, host)
            record("host", host.pid)
            processes.lines_until(host, "ready")
        else:
            broker.start()
        stack.callback(broker.stop)

        def take_over():
            assert host.wait(TIMEOUT_S) == -signal.SIGKILL
            broker.start()

        assert observe(partial(wait_until, interval=0.02), take_over) == expected(row)
        if route == "database":
            assert broker.backend.route == route


WORKER = declare_in_worker()
