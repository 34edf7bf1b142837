"""Reading the frames of threads that are running."""

import gc
import sys
import weakref

import pytest

from embedq.support.frames import innermost_frames, variables, walk
from tests.processes import run

#: Each collection lets another thread leave the frames that the main thread is reading.
PROGRAM = """
import gc, sys, threading, time
from concurrent.futures import Future
from types import SimpleNamespace
from embedq.jobs.running import unknown_threads
from embedq.jobs.workflows import thread_outcomes
from embedq.support import awaiting, preloading

def descend(depth):
    return descend(depth - 1) if depth else time.sleep(0.0001)

def work():
    while not done:
        descend(400)
        time.sleep(0.0001)

def pause(phase, _):
    if phase == "start" and threading.current_thread() is threading.main_thread():
        time.sleep(0.0003)

def variables_of_jobs():
    unknown_threads.RUNNING_JOBS = [SimpleNamespace(threads=[worker.ident])]
    return list(unknown_threads._variables_of_jobs())

done = False
worker = threading.Thread(target=work, daemon=True)
worker.start()
gc.callbacks.append(pause)
read = eval(f"lambda: {sys.argv[1]}")
for number in range(20):
    gc.set_threshold(20 - number)
    read()
    time.sleep(0.0001)
assert gc.isenabled()
done = True
worker.join()
"""


@pytest.mark.parametrize(
    "reader",
    [
        "awaiting.unfinished_calls()",
        "thread_outcomes.watch(Future(), print)",
        "variables_of_jobs()",
        "preloading._is_other_thread_importing()",
    ],
)
def test_garbage_collection_during_a_read_does_not_crash_the_interpreter(reader):
    result = run([sys.executable, "-c", PROGRAM, reader], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("is_enabled", [True, False])
@pytest.mark.usefixtures("paused_gc")
def test_state_of_the_collector_is_unchanged(is_enabled):
    if is_enabled:
        gc.enable()
    assert any("is_enabled" in variables(frame) for frame in walk(sys._getframe()))
    assert gc.isenabled() == is_enabled
    with pytest.raises(AttributeError):
        variables(None)
    assert gc.isenabled() == is_enabled


@pytest.mark.usefixtures("paused_gc")
def test_variables_of_the_caller_are_freed_without_a_collection():
    def read():
        value = set()
        assert innermost_frames()
        return weakref.ref(value)

    assert read()() is None
