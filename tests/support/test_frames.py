"""Reading the frames of threads that are running."""

import gc
import sys
import weakref

import pytest

from embedq.support.frames import innermost_frames, variables, walk
from tests.platforms import needs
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

def objects_of_jobs():
    unknown_threads.RUNNING_JOBS = [SimpleNamespace(threads=[worker.ident])]
    return list(unknown_threads._objects_of_jobs())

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
        "objects_of_jobs()",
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


#: The finalizer of a replaced value lets the job leave its frame, and reuse that memory.
FINALIZER = """
import sys, threading
from queue import SimpleQueue
from types import SimpleNamespace
from embedq.jobs.running import unknown_threads

requests, replies = SimpleQueue(), SimpleQueue()

def pause():
    replies.put(None)
    requests.get()

def resume():
    requests.put(None)
    replies.get()

class Connection:
    def __del__(self):
        resume()

def transfer():
    connection, a, b, c = Connection(), [1], [2], [3]
    (lambda: sys._getframe(1).f_locals)()  # as in the `query` of pandas
    pause()
    connection = None
    pause()

def job():
    transfer()
    (lambda: pause())()

thread = threading.Thread(target=job, daemon=True)
thread.start()
replies.get()
unknown_threads.RUNNING_JOBS = [SimpleNamespace(threads=[thread.ident])]
list(unknown_threads._objects_of_jobs())
Connection.__del__, finalize = lambda _: None, Connection.__del__
resume()
finalized = []
Connection.__del__ = lambda self: finalized.append(self) or finalize(self)
list(unknown_threads._objects_of_jobs())
assert not finalized
Connection.__del__ = lambda _: None
"""


def test_read_does_not_finalize_a_replaced_variable_of_a_job():
    result = run([sys.executable, "-c", FINALIZER], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


#: An audit hook lets the main thread fork while another thread is reading.
FORK = """
import gc, os, sys, threading
from embedq.support.frames import innermost_frames

is_reading, has_forked = threading.Event(), threading.Event()

def audit(event, _):
    if event == "sys._current_frames" and not is_reading.is_set():
        is_reading.set()
        has_forked.wait()

sys.addaudithook(audit)
threading.Thread(target=innermost_frames, daemon=True).start()
is_reading.wait()
if (child := os.fork()) == 0:
    os._exit(not gc.isenabled())
has_forked.set()
assert os.waitpid(child, 0)[1] == 0
"""


@needs("fork")
def test_child_that_is_forked_during_a_read_collects_garbage():
    result = run([sys.executable, "-c", FORK], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
