"""Hooks that are registered outside the modules of the handlers reach worker processes."""

import sys
from contextvars import ContextVar

import pytest

from embedq import Broker, UsageError
from tests.processes import run

pytestmark = pytest.mark.slow

HANDLERS = """
from contextlib import contextmanager
from embedq import Broker

broker = Broker("q.db", durability="normal")
calls = []

def make_hook(name):
    @contextmanager
    def hook():
        calls.append(name)
        yield
    return hook

@broker.around_handler
def own():
    calls.append("own")
    yield

@broker.queue("work").consumer(pool="process", concurrency=2)
def work():
    broker.queue("results").put(calls)
"""
FAIL_FAST = "from embedq.workers.pools import process_pool\nprocess_pool._START_ATTEMPTS = 1\n"
NEEDS_HOOK = "needs the application's hook around_handler(handlers.make_hook.<locals>.hook)"
HEAD = (
    "from handlers import broker, make_hook\nfrom embedq.workers.child.worker_context import *\n"
)
HOOK = "broker.around_handler(make_hook('app'), import_in_workers=True)\n"


@pytest.fixture
def run_application(tmp_path):
    """Handle one message, and return the hooks that ran and the standard error.

    With `is_refused`, the message must remain unhandled, and the hooks are None.
    """

    def run_application(source, *arguments, is_refused=False):
        (tmp_path / "handlers.py").write_text(HANDLERS + (FAIL_FAST if is_refused else ""))
        (tmp_path / "app.py").write_text(HEAD + source)
        with Broker(tmp_path / "q.db", durability="normal") as broker:
            broker.queue("work").put(1)
        arguments = arguments or ("-m", "embedq", "run", "app:broker", "--burst")
        result = run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True)
        assert (result.returncode != 0) == is_refused, result.stderr
        with Broker(tmp_path / "q.db", durability="normal") as broker:
            if is_refused:
                assert not broker.queue("results").peek()
                assert broker.queue("work").get(0).attempt == 1
                return None, result.stderr
            return broker.queue("results").get(0).body, result.stderr

    return run_application


def test_hooks_of_other_modules_run_in_the_order_of_the_application(run_application, tmp_path):
    (tmp_path / "late.py").write_text(HEAD + HOOK.replace("'app'", "'late'"))
    source = "broker.on_worker_start(lambda: calls.append('start'))\n" + HOOK + "import late"
    calls, errors = run_application("from handlers import calls\n" + source)
    assert (calls, errors) == (["start", "own", "app", "late"], "")


def test_worker_does_not_import_the_module_of_a_hook_unless_allowed(run_application, tmp_path):
    source = "print('imported', file=open('imports', 'a'), flush=True)\n"
    hook = "broker.around_handler(make_hook('app'))"
    _, errors = run_application(source + hook, is_refused=True)
    assert NEEDS_HOOK in errors
    assert (tmp_path / "imports").read_text() == "imported\n"
    assert "import_in_workers=True" in errors


def test_order_does_not_depend_on_which_module_the_worker_imports_first(tmp_path):
    from embedq.workers.child.hook_loading import load_hooks
    from embedq.workers.hooks.hooks import Hooks

    application, worker = Hooks(), Hooks()
    for hook in (list, dict):
        application.on_worker_start(hook)
    for hook in (dict, set, list):
        worker.on_worker_start(hook)
    load_hooks(worker, application.references())
    assert [each.hook for each in worker.registrations] == [list, set, dict]


def test_worker_calls_the_factory_with_its_arguments(run_application):
    source = "def build(a, *, b): broker.around_handler(make_hook(a + b))"
    calls, errors = run_application(
        source, "-m", "embedq", "run", "app:build('x', b='y')", "--burst"
    )
    assert (calls, errors) == (["own", "xy"], "")


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        (HOOK + "broker.queue('other').put(1)", "app registers it but also uses the broker"),
        (HOOK + "assert not is_worker(), 'port in use'", "AssertionError: port in use"),
        ("if not is_worker(): " + HOOK, "app does not register it in a worker"),
    ],
)
def test_module_that_a_worker_cannot_repeat_prevents_its_start(run_application, source, reason):
    _, errors = run_application(source, is_refused=True)
    assert NEEDS_HOOK in errors
    assert reason in errors


def test_hook_below_the_main_guard_prevents_the_start(run_application):
    source = f"if __name__ == '__main__':\n  import logging; logging.basicConfig()\n  {HOOK}"
    _, errors = run_application(source + "  broker.run(burst=True)", "app.py", is_refused=True)
    assert NEEDS_HOOK in errors
    assert "at the top level of a module" in errors


def test_import_that_never_ends_prevents_the_start(run_application):
    source = """
import logging, threading
logging.basicConfig()
refused = threading.Event()
broker.on("worker_refused", lambda _: refused.set())
broker.start()
if is_worker():
    import signal
    if hasattr(signal, "setitimer"):
        assert signal.setitimer(signal.ITIMER_REAL, 0.01)[0] > 0  # shortens the timeout
        threading.Event().wait()
    import time
    (timer,) = (each for each in threading.enumerate() if isinstance(each, threading.Timer))
    threading.Timer(0.01, timer.function, timer.args).start()
    time.sleep(600)
refused.wait()
broker.stop()
raise SystemExit(1)
"""
    _, errors = run_application(HOOK + source, "-c", "import app", is_refused=True)
    assert "the import did not end" in errors


def test_hook_that_is_registered_after_the_start_stops_the_running_workers(run_application):
    source = f"""
if __name__ == "__main__":
    import logging, threading
    logging.basicConfig()
    refused = threading.Event()
    broker.on("worker_refused", lambda _: refused.set())
    with broker:
        broker.queue("results").get(None).ack()
        {HOOK}
        broker.queue("work").put(2)
        refused.wait()
    raise SystemExit(1)
"""
    _, errors = run_application(source, "app.py", is_refused=True)
    assert NEEDS_HOOK in errors


@pytest.mark.parametrize("kind", ["on_worker_start", "on_worker_stop", "propagate"])
def test_every_missing_hook_is_named(kind):
    from embedq.workers.child.hook_loading import load_hooks
    from embedq.workers.hooks.hooks import Hooks

    application = Hooks()
    application.around_handler(dict)
    getattr(application, kind)(ContextVar("tenant") if kind == "propagate" else list)
    with pytest.raises(UsageError) as caught:
        load_hooks(Hooks(), application.references())
    assert all(each.label in str(caught.value) for each in application.references())


def test_hook_of_the_main_script_gives_no_warning(run_application):
    source = "import logging; logging.basicConfig()\nbroker.on_worker_stop(lambda: None)\n" + HOOK
    main = "if __name__ == '__main__': broker.run(burst=True)"
    assert run_application(source + main, "app.py") == (["own", "app"], "")


@pytest.mark.parametrize("prefix", ["", "async "])
def test_start_hook_can_register_other_hooks(run_application, prefix):
    source = f"""
@broker.on_worker_start
{prefix}def connect():
    broker.around_handler(make_hook("connection"))
    if not is_worker():
        broker.on_worker_stop(lambda: None)
if __name__ == "__main__":
    broker.run(burst=True)
"""
    assert run_application(source, "app.py") == (["own", "connection"], "")


def test_main_script_can_also_be_imported_by_its_name(run_application):
    source = """
from handlers import calls
broker.on_worker_start(lambda: calls.append("start"))
if __name__ == "__main__":
    import app  # as uvicorn.run("app:app") does
    broker.run(burst=True)
"""
    assert run_application(source, "app.py") == (["start", "own"], "")


@pytest.mark.parametrize(
    "make_hook",
    [lambda x: lambda: x, lambda x: lambda y=x: y, lambda x: lambda *, y=x: y, lambda x: [x].pop],
    ids=["closure", "default", "keyword", "method"],
)
def test_function_with_other_state_does_not_replace_a_hook(make_hook):
    from embedq.workers.child.hook_loading import load_hooks
    from embedq.workers.hooks.hooks import Hooks

    application, worker = Hooks(), Hooks()
    for hooks, state in [(application, 1), (application, 2), (worker, 1)]:
        hooks.on_worker_stop(make_hook(state))
    with pytest.raises(UsageError):
        load_hooks(worker, application.references())


def test_main_module_of_a_package_can_register_a_hook_for_workers(run_application, tmp_path):
    (tmp_path / "shop").mkdir()
    main = "if __name__ == '__main__': broker.run(burst=True)"
    (tmp_path / "shop/__main__.py").write_text(HEAD + HOOK + main)
    assert run_application("", "-m", "shop") == (["own", "app"], "")
