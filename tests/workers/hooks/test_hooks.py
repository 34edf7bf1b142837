"""Worker start, worker stop and around-handler hooks."""

import os

import pytest

from embedq import Broker, InvalidOption
from embedq.workers.hooks.hooks import Hooks
from tests.workers.process_app import App, until

HOOKS = """
hooks = broker.consumers.hooks
hooks.on_worker_start(lambda: note("start", os.getpid()))
hooks.on_worker_stop(lambda: note("stop", os.getpid()))
hooks.on_worker_stop(lambda: 1 / 0)

@hooks.around_handler
def outer():
    note("enter", os.getpid(), threading.get_ident())
    try:
        yield
    except KeyError:
        note("error", os.getpid())
        raise

@hooks.around_handler
async def inner():
    note("async", os.getpid())
    yield

@broker.queue("jobs", max_attempts=1).consumer({options})
{keyword} work(body):
    note("work", os.getpid(), threading.get_ident())
    raise KeyError
"""


@pytest.mark.parametrize("keyword", ["def", "async def"])
@pytest.mark.parametrize(
    "options", ["", "batch=2", pytest.param("pool='process'", marks=pytest.mark.slow)]
)
def test_hooks_run_in_order_where_the_handler_runs(tmp_path, options, keyword):
    with App(tmp_path, HOOKS.format(options=options, keyword=keyword)) as app:
        app.put("jobs", 1)
        app.wait("jobs")
        assert app.dead_letters("jobs")[0].attempts[0].error.type == "KeyError"
    location = {name: rest for name, *rest in app.records()}
    assert location["enter"] == location["work"]
    calls = [name for name, pid, *_ in app.records() if pid == location["work"][0]]
    inner = ["async"] if keyword == "async def" else []
    assert calls == ["start", "enter", *inner, "work", "error", "stop"]
    assert app.records()[-1] == ["stop", str(os.getpid())]


@pytest.mark.slow
def test_worker_setup_precedes_the_import_and_a_failed_start_hook_is_retried(tmp_path):
    (tmp_path / "framework.py").write_text("import os\ndef setup(): os.environ['READY'] = '1'")
    source = """
broker.consumers.hooks.worker_setup.append("framework:setup")
READY = os.environ.get("READY")
jobs = broker.queue("jobs")

@broker.consumers.hooks.on_worker_start
def connect():
    if is_worker():
        if not (FOLDER / "failed").exists():
            (FOLDER / "failed").touch()
            raise ConnectionError
        jobs.put(1)

@jobs.consumer(pool="process")
def work(): note(READY)
"""
    with App(tmp_path, source) as app:
        until(app.records)
    assert app.records() == [["1"]]
    assert "ConnectionError" in app.events("worker_refused")[0]["error"]


@pytest.mark.slow
def test_worker_that_is_stopped_just_after_its_start_hooks_calls_its_stop_hooks(tmp_path):
    source = """
import signal
from embedq.workers.child.worker_process import Worker

@broker.on_worker_start
def connect():
    if is_worker() and not (FOLDER / "stopped").exists():
        (FOLDER / "stopped").touch()
        note("start", os.getpid())
        make = Worker._make_executor
        Worker._make_executor = lambda *a: signal.raise_signal(signal.SIGTERM) or make(*a)

broker.on_worker_stop(lambda: note("stop", os.getpid()))

@broker.queue("jobs").consumer(pool="process")
def work(): note("work", os.getpid())
"""
    with App(tmp_path, source) as app:
        app.put("jobs", 1)
        app.wait("jobs")
    start, stop, work, *_ = app.records()
    assert (stop, work[0]) == (["stop", start[1]], "work")


def test_failing_start_hook_aborts_the_start():
    broker, calls = Broker(":memory:"), []
    broker.consumers.hooks.on_worker_start(lambda: 1 / 0)
    broker.consumers.hooks.on_worker_stop(lambda: calls.append("stop"))
    broker.queue("jobs").consumer(calls.append)
    broker.queue("jobs").put(1)
    with pytest.raises(ZeroDivisionError):
        broker.start()
    broker.stop()
    assert calls == []


def test_hook_that_returns_no_context_manager_fails_the_attempt(broker):
    broker.consumers.hooks.around_handler(lambda: None)
    queue = broker.queue("jobs", max_attempts=1)
    queue.consumer(lambda: None)
    queue.put(1)
    until(queue.dead.list)
    assert queue.dead.list()[0].attempts[0].error.type == "TypeError"


async def coroutine_function(): ...


@pytest.mark.parametrize("method", ["on_worker_start", "on_worker_stop", "around_handler"])
@pytest.mark.parametrize("hook", [None, lambda required: None])
def test_invalid_hook_is_refused(method, hook):
    with pytest.raises(InvalidOption, match=method):
        getattr(Hooks(), method)(hook)


@pytest.mark.parametrize(
    ("hook", "problem"),
    [(coroutine_function, "an async function"), (lambda required: None, "requires arguments")],
)
def test_error_says_what_is_wrong_with_a_hook(hook, problem):
    with pytest.raises(InvalidOption, match=problem):
        Hooks().around_handler(hook)
