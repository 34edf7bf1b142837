"""Workflows under nest_asyncio, which selects asyncio's Python classes for tasks and futures."""

import sys

import pytest

from tests.processes import run

PROGRAM = """
import asyncio, sys, threading
from concurrent.futures import Future, ThreadPoolExecutor
import nest_asyncio

if sys.argv[1] == "before":
    nest_asyncio.apply()
import embedq, embedq.jobs.workflows.task_scheduler
from embedq.broker.jobs import suspension
from embedq.support.awaiting import cancellation_targets
nest_asyncio.apply()

broker = embedq.Broker("app.db", durability="normal")
job = broker.job(retry=embedq.RetryPolicy(max_attempts=1))
slots, is_reported, report = [], threading.Event(), suspension.report_waiting

def record(*args):
    slots.append(args[-1].slot)
    is_reported.set()
    return report(*args)

async def member(parent, name):
    assert asyncio.current_task() in cancellation_targets(parent)  # the path of a suspension
    await embedq.await_for(name)

@job
async def pause():
    async with asyncio.TaskGroup() as group:
        for name in "ab":
            group.create_task(member(asyncio.current_task(), name))

@job
async def abortable():
    abort = asyncio.create_task(embedq.await_for("abort"))
    await asyncio.wait([asyncio.wrap_future(future), abort], return_when="FIRST_COMPLETED")
    abort.cancel()

def first_slot(finish):
    slots.clear()
    is_reported.clear()
    handle = abortable.enqueue()
    is_reported.wait()
    finish()
    handle.result()
    return slots[0]

suspension.report_waiting = record
with broker, ThreadPoolExecutor(1) as executor:
    handle = pause.enqueue()
    while not (handle.status().waiting_for or handle.status().error):
        is_reported.wait(0.01)
    for name in "ab":
        handle.signal(name)
    handle.result()
    assert (slots, handle.status().warnings) == ([], [])

    future = Future()
    assert first_slot(lambda: future.set_result(None)) == "returned"

    may_start = threading.Event()
    executor.submit(may_start.wait)
    future = executor.submit(int)
    assert first_slot(may_start.set) == "held"
"""


@pytest.mark.slow
@pytest.mark.skipif(
    sys.version_info >= (3, 14), reason="only on Pythons that nest_asyncio supports"
)
@pytest.mark.parametrize("order", ["before", "after"])
def test_task_groups_and_slots_with_the_patch_before_or_after_the_import(tmp_path, order):
    (tmp_path / "app.py").write_text(PROGRAM)
    run([sys.executable, "app.py", order], cwd=tmp_path, check=True)
