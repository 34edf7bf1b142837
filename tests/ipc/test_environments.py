"""Clients and hosts in applications that use gevent, many descriptors or their own ZeroMQ."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest

from embedq import Broker
from tests.platforms import WINDOWS, needs
from tests.polling import wait_until
from tests.processes import run

if not WINDOWS:
    import resource

pytestmark = pytest.mark.slow

CLIENT = """
from embedq import Broker
import sys
with Broker(sys.argv[1]) as broker:
    jobs = broker.queue("jobs")
    jobs.put("before")
    {between}
    print(broker.backend.route, flush=True)
    sys.stdin.readline()
    jobs.put("after")
    for _ in range(2):
        with jobs.get(20) as delivery:
            print(delivery.body)
"""
GEVENT = "from gevent import monkey; monkey.patch_all()\n"
PRELOAD = "import embedq.app.broker, embedq.ipc.client.engine, embedq.ipc.host.server\n"
DESCRIPTORS = """
import os, resource
resource.setrlimit(resource.RLIMIT_NOFILE, (2048, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
files = [os.open(os.devnull, os.O_RDONLY) for _ in range(1100)]
"""
needs_descriptors = pytest.mark.skipif(
    WINDOWS or 0 < resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 2048,
    reason="only on systems that allow 2,048 descriptors",
)


@pytest.mark.parametrize(
    ("setup", "between"),
    [
        pytest.param(GEVENT + DESCRIPTORS, "", id="gevent, descriptors", marks=needs_descriptors),
        pytest.param(GEVENT, "", id="gevent"),
        pytest.param(PRELOAD + GEVENT, "", id="gevent patched after import"),
        pytest.param(DESCRIPTORS, "", id="descriptors", marks=needs_descriptors),
        pytest.param("import zmq", "zmq.Context.instance().term()", id="global context"),
    ],
)
def test_client_puts_and_takes_over(route, host_path, client_path, setup, between):
    command = [sys.executable, "-c", setup + CLIENT.format(between=between), client_path]
    with Broker(host_path) as host:
        host.queue("jobs").stats()
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as client:
            try:
                assert client.stdout.readline() == f"{route}\n"
                host.stop()
                assert client.communicate("\n", timeout=40)[0] == "before\nafter\n"
                assert client.returncode == 0
            finally:
                client.kill()


RUN_WITH_NATIVE_THREADS = """
from gevent import monkey; monkey.patch_all(thread=False)
import gevent, signal
from embedq.workers.shutdown import Signals
with Signals() as signals:
    gevent.spawn(signal.raise_signal, signal.SIGTERM)
    assert signals.wait() == signal.SIGTERM
"""


def test_greenlets_run_during_the_wait_for_a_signal_if_threads_are_not_patched():
    assert run([sys.executable, "-c", RUN_WITH_NATIVE_THREADS]).returncode == 0


LATE_PATCH = f"""
import sys
from embedq import Broker
broker = Broker(sys.argv[1])
jobs, replies = broker.queue("jobs"), broker.queue("replies")
{GEVENT}
import gevent
broker.on("paused", lambda notice: replies.put(notice.queue))
gevent.joinall([gevent.spawn(jobs.put, "x") for _ in range(20)], raise_error=True)
gevent.spawn(jobs.pause)
print(replies.get(20).body, jobs.stats().stored)
broker.stop()
"""


def test_host_created_before_gevent_patching(path):
    result = run([sys.executable, "-c", LATE_PATCH, path], capture_output=True, text=True)
    assert result.stdout == "jobs 20\n", result.stderr


EXECUTOR_AFTER_LATE_PATCH = f"""
import os
from embedq import Broker
broker = Broker(":memory:")
broker.queue("jobs").put("x")
{GEVENT}
import gevent
from concurrent.futures import ThreadPoolExecutor
def request(number):
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(abs, number).result()
print([each.get() for each in [gevent.spawn(request, -1), gevent.spawn(request, -2)]], flush=True)
os._exit(0)
"""


def test_executors_work_if_gevent_patches_after_a_memory_broker_has_opened():
    # gevent cannot replace the lock of `concurrent.futures.thread` once other threads exist.
    result = run([sys.executable, "-c", EXECUTOR_AFTER_LATE_PATCH], capture_output=True, text=True)
    assert result.stdout == "[1, 2]\n", result.stderr


ASYNC_UNDER_GEVENT = f"""
{GEVENT}
import sys
from embedq import Broker, UsageError
async def work(): pass
for declare in (Broker.job, Broker.on_worker_stop):
    broker = Broker(sys.argv[1])
    declare(broker, work)
    try:
        broker.start()
    except UsageError as error:
        print("gevent" in error.message)
    broker.stop()
"""


def test_start_refuses_async_jobs_and_hooks_under_gevent(path):
    result = run([sys.executable, "-c", ASYNC_UNDER_GEVENT, path], capture_output=True, text=True)
    assert result.stdout == "True\nTrue\n", result.stderr


RUN_UNDER_GEVENT = f"""
{GEVENT}
from embedq import Broker
broker = Broker(":memory:")
@broker.on_worker_start
async def prepare(): print("hook")
@broker.job
async def work():
    print("job")
    broker.stop()
work.enqueue()
broker.run()
"""


def test_run_accepts_async_handlers_under_gevent_without_a_server():
    result = run([sys.executable, "-c", RUN_UNDER_GEVENT], capture_output=True, text=True)
    assert (result.stdout, result.returncode) == ("hook\njob\n", 0), result.stderr


ASYNC_WITH_NATIVE_THREADS = """
from gevent import monkey; monkey.patch_all(thread=False, queue=False)
from embedq import Broker
broker = Broker(":memory:")
@broker.job
async def work(): return 1
with broker:
    print(work.enqueue().result(20))
"""


def test_async_job_runs_if_gevent_leaves_threads_unpatched():
    result = run([sys.executable, "-c", ASYNC_WITH_NATIVE_THREADS], capture_output=True, text=True)
    assert (result.stdout, result.stderr) == ("1\n", "")


WSGI = """
from embedq import Broker
jobs = Broker("q.db").queue("jobs")

def application(environ, start_response):
    jobs.put(environ["PATH_INFO"])
    start_response("200 OK", [])
    return []
"""
GUNICORN_CONFIG = """
def post_worker_init(worker):
    open(f"{worker.pid}.ready", "w").close()
"""


@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["default", "preload"])
@needs("fork")
def test_producers_under_gunicorn_with_gevent_workers(tmp_path, options):
    (tmp_path / "shop.py").write_text(WSGI)
    (tmp_path / "gunicorn.conf.py").write_text(GUNICORN_CONFIG)
    paths = [f"/{number}" for number in range(60)]

    def request(target):
        connection = HTTPConnection(*listener.getsockname(), timeout=30)
        try:
            connection.request("GET", target)
            return connection.getresponse().status
        finally:
            connection.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd = listener.fileno()
        command = [sys.executable, "-m", "gunicorn", "-k", "gevent", "-w", "2", "-b", f"fd://{fd}"]
        env = {**os.environ, "HOME": str(tmp_path)}
        server = subprocess.Popen(
            [*command, *options, "shop"],
            cwd=tmp_path,
            env=env,
            pass_fds=[fd],
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            # A worker that is still booting serves no requests and misses SIGTERM.
            wait_until(lambda: len(list(tmp_path.glob("*.ready"))) == 2)
            with ThreadPoolExecutor(10) as pool:
                assert set(pool.map(request, paths)) == {200}
            with Broker(tmp_path / "q.db", role="client") as broker:
                bodies = [each.body for each in broker.queue("jobs").get_many(100)]
            assert sorted(bodies) == sorted(paths)
        finally:
            server.terminate()
            errors = server.communicate(timeout=60)[1]
    assert errors.count("Worker exiting") == errors.count("Booting worker"), errors
