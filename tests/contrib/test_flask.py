"""The Flask integration: application contexts in handlers, and application factories."""

import os
import signal
import subprocess
import sys
from functools import partial

import httpx
import pytest
from flask import Flask, current_app, g

import embedq
from embedq import Broker, InvalidOption
from embedq.contrib.flask import init_app
from embedq.platform.shell import quote
from embedq.testing import Sandbox
from tests.app.web_server import HOOKS, run_server
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, kill, run

JOBS = """
from flask import current_app
from embedq import Broker, RetryPolicy

broker = Broker("shop.db", durability="normal")
once = RetryPolicy(max_attempts=1)

def report(pool):
    current_app.logger.info("handled by a %s.", pool)
    broker.queue("results").put([pool, current_app.config["MODE"]])

@broker.job(retry=once)
def thread() -> None: report("thread")

@broker.job(retry=once)
async def task() -> None: report("task")

@broker.job(retry=once, pool="process", queue="processes", concurrency=1)
def process() -> None: report("process")

@broker.job(retry=once, pool="process", queue="processes", concurrency=1)
async def process_task() -> None: report("process task")

def enqueue_all():
    for job in (thread, task, process, process_task):
        job.enqueue()
    return "ok"
"""
SHOP = """
from flask import Flask
from embedq.contrib.flask import dashboard, init_app
from jobs import broker, enqueue_all

def create_app(mode="default"):
    app = Flask("shop")
    app.config["MODE"] = mode
    init_app(app, broker)
    app.post("/jobs")(enqueue_all)
    app.register_blueprint(dashboard(broker, auth=lambda: True), url_prefix="/queues")
    return app
"""
POOLS = ["process", "process task", "task", "thread"]


@pytest.fixture
def project(tmp_path):
    (tmp_path / "jobs.py").write_text(JOBS)
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "wsgi.py").write_text("from shop import create_app\napp = create_app('wsgi')")
    return tmp_path


def python(project, *arguments):
    result = run([sys.executable, *arguments], cwd=project, capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")


def assert_every_pool_saw(project, mode, role="auto"):
    with Broker(project / "shop.db", role=role, durability="normal") as broker:
        results = [broker.queue("results").get(TIMEOUT_S, auto_ack=True).body for _ in POOLS]
    assert sorted(results) == [[pool, mode] for pool in POOLS]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "application", "mode"),
    [("run", "shop:create_app('live')", "live"), ("worker", "wsgi:app", "wsgi")],
)
def test_every_pool_has_the_application_context(project, command, application, mode):
    # A worker must not use this application instead of the one that the command names.
    (project / "shop.py").write_text(SHOP + "app = create_app()")
    python(project, "-c", "import jobs; jobs.enqueue_all()")
    python(project, "-m", "embedq", command, application, "--burst")
    assert_every_pool_saw(project, mode)


@pytest.mark.slow
def test_run_warns_if_the_application_factory_was_not_called(project):
    command = [sys.executable, "-m", "embedq", "run", "shop:broker", "--burst"]
    result = run(command, cwd=project, capture_output=True, text=True)
    assert result.returncode == 0
    assert quote("shop:create_app()") in result.stderr
    (project / "shop.py").write_text(SHOP + "app = create_app()")
    python(project, *command[1:])


@pytest.mark.slow
def test_app_context_hook_in_another_module_reaches_worker_processes(project):
    hook = "broker.around_handler(app.app_context)"
    source = SHOP.replace("init_app(app, broker)", hook)
    (project / "shop.py").write_text(source + "app = create_app()")
    python(project, "-c", "import jobs; jobs.enqueue_all()")
    python(project, "-m", "embedq", "run", "shop", "--burst")
    assert_every_pool_saw(project, "default")


@pytest.mark.slow
@needs("process groups")
def test_dev_calls_the_factory_again_after_a_change(project):
    python(project, "-c", "import jobs; jobs.enqueue_all()")
    command = [sys.executable, "-B", "-m", "embedq", "dev", "shop:create_app()"]
    log = project / "log.txt"
    with (
        log.open("w") as output,
        subprocess.Popen(
            command, cwd=project, stdout=output, stderr=output, start_new_session=True
        ) as process,
    ):
        try:
            wait_until(lambda: "consumer " in log.read_text())
            assert_every_pool_saw(project, "default", "client")
            (project / "shop.py").write_text(SHOP.replace('"default"', '"changed code"'))
            wait_until(lambda: "with the new code" in log.read_text())
            python(project, "-c", "import jobs; jobs.enqueue_all()")
            assert_every_pool_saw(project, "changed code", "client")
            os.killpg(process.pid, signal.SIGINT)
            assert process.wait(TIMEOUT_S) == 0
        finally:
            kill(process)
    assert [log.read_text().count(f"handled by a {pool}.") for pool in POOLS] == [2] * 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "mode"),
    [
        (["shop:create_app(mode='live')"], "live"),
        (["--preload", "shop:create_app('live')"], "live"),
    ],
)
@needs("fork, which gunicorn requires")
def test_gunicorn(project, arguments, mode):
    command = ["gunicorn", "-c", str(HOOKS), "-b", "127.0.0.1:PORT", "-w", "1", *arguments]
    with run_server(project, command) as (process, port):
        with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=TIMEOUT_S) as client:
            assert client.post("/jobs").text == "ok"
            assert_every_pool_saw(project, mode, "client")
            assert "processes" in client.get("/queues/").text
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0
        assert "cannot start" not in (project / "log.txt").read_text()


@pytest.mark.slow
def test_factory_can_create_the_broker(project):
    source = """
import flask, embedq, embedq.contrib.flask

def work(): flask.current_app.extensions["embedq"].queue("results").put(flask.current_app.name)

def create_app():
    app, broker = flask.Flask("own"), embedq.Broker("shop.db", durability="normal")
    broker.queue("work").consumer(pool="process")(work)
    embedq.contrib.flask.init_app(app, broker)
    return app
"""
    (project / "shop.py").write_text(source)
    (project / "wsgi.py").write_text("import shop\napp = shop.create_app()")
    with Broker(project / "shop.db", durability="normal") as broker:
        for application in ("shop:create_app()", "wsgi"):
            broker.queue("work").put(1)
            broker.wait_until_served()
            python(project, "-m", "embedq", "run", application, "--burst")
            assert broker.queue("results").get(0, auto_ack=True).body == "own"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("factory", "mode"), [("shop", "default"), ("shop:create_app('cli')", "cli")]
)
def test_flask_command_line(project, factory, mode):
    command = "    app.cli.command('work')(lambda: (enqueue_all(), broker.run(burst=True)))\n"
    (project / "shop.py").write_text(SHOP.replace("    return app", f"{command}    return app"))
    python(project, "-m", "flask", "--app", factory, "work")
    assert_every_pool_saw(project, mode)


def run_in_sandbox(broker, handler):
    queue = broker.queue("work", max_attempts=1)
    queue.consumer(handler)
    with Sandbox() as sandbox:
        queue.put(1)
        sandbox.run_until_idle()
        assert queue.dead.list() == []


@pytest.mark.parametrize("is_async", [False, True])
def test_only_the_hooks_of_the_last_factory_call_run(is_async):
    broker, calls = Broker(":memory:"), []

    def record(name):
        calls.append(f"{name} in {current_app.name}")

    @broker.around_handler
    def shared():
        record("shared")
        yield

    def stop():
        record("stop")

    def create_app(name):
        app = Flask(name)
        broker.on_worker_stop(stop)
        for step in ("connect", "warm"):
            broker.on_worker_start(partial(record, f"{step} {name}"))
        init_app(app, broker)
        app.teardown_appcontext(lambda _: g.get("handled") and calls.append("teardown"))

        @broker.around_handler
        def own():
            record(f"own {name}")
            yield

        return app

    def handler():
        g.handled = True
        record("handler")

    async def async_handler():
        handler()

    apps = [create_app(name) for name in "abc"]
    run_in_sandbox(broker, async_handler if is_async else handler)
    inside = ["connect c", "warm c", "shared", "own c", "handler"]
    assert calls == [*(f"{each} in c" for each in inside), "teardown", "stop in c"]
    assert apps[0].extensions["embedq"] is broker


def test_app_context_hooks_do_not_accumulate_but_other_hooks_are_kept():
    broker, calls = Broker(":memory:"), []

    def create_app(name):
        app = Flask(name)
        app.teardown_appcontext(lambda _: calls.append(f"teardown {name}"))
        broker.around_handler(app.app_context)
        broker.on_worker_start(lambda: calls.append(f"start {name}"))

    create_app("a")
    create_app("b")
    run_in_sandbox(broker, lambda: calls.append(current_app.name))
    assert calls == ["start a", "start b", "b", "teardown b"]


def test_suspended_job_gets_a_new_context_when_it_resumes():
    broker, app, calls = Broker(":memory:"), Flask("shop"), []
    init_app(app, broker)
    app.teardown_appcontext(lambda _: calls.append("teardown"))

    @broker.job(name="workflow")
    def workflow() -> str:
        calls.append(g.get("used", "new"))
        g.used = "used"
        embedq.sleep("pause", "1h")
        return current_app.name

    with Sandbox() as sandbox:
        handle = workflow.enqueue()
        sandbox.advance("2h")
        assert handle.result(0) == "shop"
    assert calls == ["new", "teardown"] * 2


def test_swapped_arguments_are_refused():
    with pytest.raises(InvalidOption, match="app must be a Flask"):
        init_app(Broker(":memory:"), Flask("shop"))
