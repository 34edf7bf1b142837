"""The features of an application work on a PostgreSQL URL, on the host's machine and on another.

A process with another XDG_RUNTIME_DIR cannot use the host's Unix socket, so it connects by TCP,
or through PostgreSQL if the host has no port.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from shutil import which

import pytest

from embedq import Broker, RetryPolicy
from embedq.errors import JobCancelled, JobFailed
from embedq.storage.postgres.election import find_host
from embedq.support.database_url import hide_password
from embedq.testing import Sandbox, temporary_databases
from tests.app import preforking
from tests.app.harness import LONG, all_messages
from tests.app.postgres_cluster import on_another_machine
from tests.app.web_server import run_server
from tests.cli.conftest import Command
from tests.interop.adapters import ADAPTERS, QUEUE
from tests.polling import wait_until
from tests.postgres_passwords import SECRET, command_lines, protected_url
from tests.processes import PYTHONPATH, TIMEOUT_S, kill, lines_until, run

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: /proc")

every_route = pytest.mark.parametrize("route", ["host", "tcp", "database"], indirect=True)
host_or_database = pytest.mark.parametrize("route", ["host", "database"], indirect=True)
remote_routes = pytest.mark.parametrize("route", ["tcp", "database"], indirect=True)


@pytest.fixture(autouse=True)
def take_over_at_once(monkeypatch):
    monkeypatch.setattr("embedq.node.host_preference.PRODUCER_DELAY_S", 0.0)


@pytest.fixture
def url(postgres):
    return protected_url(postgres)


@pytest.fixture
def other_machine():
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        yield folder


@pytest.fixture
def host(url, route):
    """A host in this process, unless the application under test is the host."""
    with nullcontext() if route == "host" else Broker(url, role="host") as started:
        yield started


@pytest.fixture
def application_url(url, host):
    """The URL for an application that has `route`."""
    return url if host is None else on_another_machine(url)


@pytest.fixture
def broker(application_url, route):
    """A broker that is not started, and is either the host or a client on another machine."""
    with ExitStack() as stack:
        broker = Broker(application_url, role="auto" if route == "host" else "client")
        stack.callback(broker.stop)
        if route != "host":
            assert broker.backend.route == route
        yield broker
    assert not list(Path.cwd().glob("postgresql:*"))


@contextmanager
def command(*arguments, cwd=None, **variables):
    """Run an embedq command until it prints "running", and stop it with SIGTERM."""
    with subprocess.Popen(
        [sys.executable, "-m", "embedq", *arguments],
        env={**os.environ, "PYTHONPATH": PYTHONPATH, **variables},
        cwd=cwd,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            process.banner = "\n".join(lines_until(process, "running"))
            yield process
            assert SECRET not in str(command_lines(process.pid))
            process.terminate()
            output = process.banner + process.communicate(timeout=TIMEOUT_S)[0]
            assert process.returncode == 0, output
            assert SECRET not in output
        finally:
            kill(process)


@pytest.mark.slow
def test_messages_about_a_missing_worker_name_the_store_without_its_password(url, caplog):
    producer = Broker(url)
    handle = producer.job(lambda: None, name="work").enqueue()
    with pytest.raises(TimeoutError) as caught:
        handle.result(0)
    texts = [str(caught.value), handle.why_waiting()]
    producer.stop()
    Broker(url).run(burst=True)
    texts += [handle.why_waiting(), caplog.text, Command(url).ok("workers")]
    for text in texts:
        assert hide_password(url) in text
        assert SECRET not in text


def end_host(url):
    """End the host's session in PostgreSQL, and wait for the next host."""
    import psycopg

    from embedq.support.database_url import parse_url

    parsed, epoch = parse_url(url), find_host(url).epoch
    with psycopg.connect(parsed.address, **parsed.secrets) as db:
        db.execute(f"SELECT pg_terminate_backend(backend::int) FROM {parsed.schema}.host")
    wait_until(
        lambda: (host := find_host(url)) and host.epoch > epoch and host.socket,
        interval=0.05,  # each lookup opens a connection
    )


@every_route
def test_pools_survive_a_change_of_host(url, other_machine, tmp_path, route):
    from tests.postgresql import shop

    def enter(jobs, name):
        gates = [tmp_path / f"{name}{number}" for number in range(len(jobs))]
        calls = [job.enqueue(str(gate)) for job, gate in zip(jobs, gates, strict=True)]
        wait_until(lambda: all(Path(f"{gate}.entered").exists() for gate in gates))
        return calls, gates

    variables = {"EMBEDQ_PATH": url}
    with ExitStack() as stack:
        shop.broker.override(path=url, role="client" if route == "host" else "host")
        stack.callback(shop.broker.holder.reset)
        if route != "host":
            shop.broker.wait_until_served()
            variables |= {"XDG_RUNTIME_DIR": other_machine, "EMBEDQ_ROLE": "client"}
        worker = stack.enter_context(command("worker", shop.__name__, **variables))
        role = "host" if route == "host" else "client"
        assert f"database  {hide_password(url)} ({role})" in worker.banner

        # Running calls and prefetched ones end in their only attempt.
        calls = [job.enqueue("") for job in shop.JOBS for _ in range(20)]
        running, gates = enter(shop.JOBS, "running")
        calls += running + [job.enqueue("") for job in shop.JOBS for _ in range(20)]
        end_host(url)
        for gate in gates:
            gate.touch()
        assert len({call.result(TIMEOUT_S) for call in calls}) == 2
        assert {call.status().attempts for call in calls} == {1}

        cancelled, _ = enter(shop.JOBS, "cancelled")
        assert all(call.cancel(force=True) for call in cancelled)
        for call in cancelled:
            with pytest.raises(JobCancelled):
                call.result(TIMEOUT_S)
        for call in [job.enqueue(str(tmp_path / "closed")) for job in shop.TIMED_JOBS]:
            with pytest.raises(JobFailed, match=r"(?i)timeout"):
                call.result(TIMEOUT_S)
        with pytest.raises(JobFailed, match="SIGKILL"):
            shop.CRASH.enqueue().result(TIMEOUT_S)
        assert all(job.enqueue("").result(TIMEOUT_S) for job in shop.JOBS)
        workers = shop.broker.workers  # each reports its route periodically
        wait_until(lambda: (worker.pid, route) in [(x.pid, x.route) for x in workers()])


DRAINING = """
from embedq import Broker, current_job
broker = Broker(grace="1h")

@broker.job(name="work", pool=POOL)
def work() -> str:
    print("working", current_job().id, flush=True)
    return broker.queue("gate", str).get().body + broker.backend.route

@broker.queue("start").consumer
def start(body):
    work.enqueue()
"""


@remote_routes
@pytest.mark.parametrize("pool", [None, "process"])
def test_ctrl_c_lets_the_running_job_finish(host, application_url, tmp_path, route, pool):
    (tmp_path / "shop.py").write_text(DRAINING.replace("POOL", repr(pool)))
    with command("run", "shop", cwd=tmp_path, EMBEDQ_PATH=application_url) as worker:
        host.queue("start").put(0)
        call = host.jobs.get(lines_until(worker, "working")[-1].split()[-1])
        engine = host.holder.node.host.backend
        idle = engine.group(engine.existing_queue("start"))
        wait_until(lambda: idle.waiters)
        os.killpg(worker.pid, signal.SIGINT)
        wait_until(lambda: not idle.waiters)  # the drain has begun
        host.queue("gate", str).put("through ")
        assert call.result(TIMEOUT_S) == f"through {route}"
        worker.wait(TIMEOUT_S)
    assert call.status().attempts == 1


@every_route
def test_listeners_survive_a_change_of_host(broker, url):
    queue = broker.queue(QUEUE, bytes)
    listeners = {kind: broker.listen(kind.url) for kind in ADAPTERS.values() if kind.url}
    assert len(listeners) >= 5
    broker.start()

    def connect(kind):
        return closing(kind(broker, listeners[kind].address))

    with connect(ADAPTERS["SSPQ"]) as holder:
        queue.put(b"held")
        assert holder.take().body == b"held"
        end_host(url)
        holder.done()
        wait_until(lambda: queue.stats().length == 0)
    for kind, listener in listeners.items():
        with connect(kind) as producer, connect(kind) as consumer:
            producer.put(kind.__name__.encode())
            assert consumer.take().body == kind.__name__.encode()
            if kind.acks:
                consumer.done()
            wait_until(lambda: queue.stats().length == 0)
        wait_until(lambda: not listener.stats.connections)  # noqa: B023


@every_route
def test_outbox_in_the_same_database_is_relayed_once(broker, url, postgres):
    import psycopg

    with psycopg.connect(postgres.url("postgres"), autocommit=True) as db:
        db.execute("DROP TABLE IF EXISTS embedq_outbox, embedq_outbox_owner")
    connect = partial(psycopg.connect, postgres.url("postgres"))
    outbox, orders = broker.outbox(connect), broker.queue("orders", int)
    outbox.create_table()
    second = Broker(url)
    second.outbox(connect)
    with second, connect() as db:
        broker.start()
        for first in range(0, 200, 10):
            orders.put_many(range(first, first + 10), transaction=db)
            db.commit()
            if first == 100:
                end_host(url)
        orders.put(-1, transaction=db)
        db.rollback()
        wait_until(lambda: not outbox.status().queues)
    assert [int(each.body) for each in all_messages(orders)] == list(range(200))

    # A status neither creates a store nor hosts it, but it detects another owner.
    other = Broker(postgres.new_schema())
    assert other.outbox(connect).status().error is None
    with Broker(other.settings.path):
        pass
    assert "belongs to another" in other.outbox(connect).status().error
    assert other.holder.current is None


@every_route
def test_folder_watch_join_and_burst(broker, tmp_path):
    files, seen = broker.queue("files"), []
    files.watch_folder(tmp_path, settle="10ms")
    files.consumer(seen.append)
    (tmp_path / "a.txt").write_text("a")
    broker.start()
    wait_until(lambda: seen)
    files.put_many([1, 2])
    broker.join(TIMEOUT_S)
    assert seen[1:] == [1, 2]
    broker.stop()
    broker.holder.reset()
    files.put(3)
    assert broker.run(burst=True).is_clean
    assert seen[1:] == [1, 2, 3]


def test_only_the_hosting_process_receives_the_events_of_its_host(url):
    def record(broker):
        names = []
        for name in ("started", "stopped"):
            broker.on(name, lambda notice: names.append(notice.name))
        return names

    host, client = Broker(url), Broker(url, role="client")
    of_host, of_client = record(host), record(client)
    with host, client:
        wait_until(lambda: of_host)
        assert of_host == ["started"]
        end_host(url)
        wait_until(lambda: of_host.count("started") == 2)
    assert of_host == ["started", "stopped", "started", "stopped"]
    assert of_client == []


def test_events_of_the_hosting_process_are_redacted(url):
    notices = []
    with Broker(url, redact=["card=\\d+"]) as broker:
        broker.on("worker_refused", notices.append)
        broker.backend.events.emit("worker_refused", error="card=1234")
        assert "1234" not in wait_until(lambda: notices)[0].text


@remote_routes
def test_sidecar_is_replaced_and_exits_with_its_last_client(
    url, other_machine, monkeypatch, route
):
    with Broker(url, sidecar=True) as broker:
        queue, first = broker.queue("q", int), find_host(url).pid
        queue.put(1)
        assert first != os.getpid()
        titles = str(command_lines(os.getpid()))
        assert "embedq.node.sidecar" in titles
        assert SECRET not in titles + Path(f"/proc/{first}/environ").read_text()
        end_host(url)
        assert find_host(url).pid not in {first, os.getpid()}
        with monkeypatch.context() as patch:
            patch.setenv("XDG_RUNTIME_DIR", other_machine)
            with Broker(url, sidecar=True) as remote:
                remote.queue("q", int).put(2)
                assert remote.backend.route == route
        assert [each.body for each in queue.peek(9)] == [b"1", b"2"]
    assert find_host(url) is None


@pytest.mark.parametrize("source", ["--db", "argument"] if LONG else ["--db"])
def test_dev_reloads(url, tmp_path, source):
    def write(version):
        (tmp_path / "shop.tmp").write_text(
            f"from embedq import Broker\nbroker = Broker({'q.db' if options else url!r})\n"
            f"broker.queue('in').consumer(lambda _: broker.queue('out').put({version}))"
        )
        (tmp_path / "shop.tmp").replace(tmp_path / "shop.py")

    options = ["--db", url] if source == "--db" else []
    write(1)
    with command("dev", "shop", *options, cwd=tmp_path) as dev, Broker(url) as broker:
        assert find_host(url).pid == dev.pid
        if options:
            write(2)
            lines_until(dev, "with the new code")
        broker.queue("in").put(0)
        assert broker.queue("out").get(TIMEOUT_S).body == (2 if options else 1)
    assert [each.name for each in tmp_path.iterdir()] == ["shop.py"]


def test_serve_reads_a_url_from_its_configuration(url, tmp_path):
    (tmp_path / "serve.toml").write_text(f"path = {json.dumps(url)}")
    listener = f"sspq+unix://{tmp_path}/s?queue=q"
    with command("serve", "--config", "serve.toml", "--listen", listener, cwd=tmp_path) as server:
        assert find_host(url).pid == server.pid


@host_or_database
@pytest.mark.parametrize("server", ["gunicorn", "uwsgi"])
def test_preforking_server_replaces_its_host(url, host, application_url, tmp_path, server):
    def request():
        sent.append(text := f"/{len(sent)}")
        with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", text)
            pid, result = json.load(connection.getresponse())
        assert result == text.upper()
        workers.add(pid)
        return len(workers)

    sent, workers = [], set()
    words = preforking.GUNICORN
    if server == "uwsgi":
        program = which("uwsgi") or pytest.skip("uwsgi is not installed")
        words = [Path(program).absolute().as_posix(), *preforking.UWSGI[1:]]
    (tmp_path / "queues.py").write_text(preforking.QUEUES.format(arguments="", pool=""))
    (tmp_path / "wsgi.py").write_text(preforking.WSGI.format(startup=preforking.START))
    variables = {"EMBEDQ_PATH": application_url, "EMBEDQ_ROLE": "client" if host else "auto"}
    with run_server(tmp_path, words, **variables) as (process, port):
        wait_until(lambda: request() == 2)
        if host is None:
            assert (find_host(url).pid == process.pid) == (server == "gunicorn")
        else:
            routes = {each.route for each in host.workers() if each.pid != os.getpid()}
            assert routes == {"database"}
        end_host(url)
        request()
        process.send_signal(signal.SIGTERM)
        process.wait(TIMEOUT_S)
        if host is not None:
            host.stop()
        wait_until(lambda: find_host(url) is None)
        assert "Traceback" not in (tmp_path / "log.txt").read_text()
    with Broker(url) as broker:
        bodies = [each.body.decode() for each in all_messages(broker.queue("orders"))]
    assert bodies == ["import", *sent]


FRAMEWORKS = """
import sys, django, flask
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from embedq.contrib.django.conf import get_broker
from embedq.contrib.flask import init_app

settings.configure(
    INSTALLED_APPS=["embedq.contrib.django"],
    TASKS={"default": {"BACKEND": "embedq.contrib.django_tasks.EmbedqBackend"}},
)
url = sys.stdin.read()
for settings.EMBEDQ in (url, {"BROKER": url}):
    try:
        get_broker()
    except ImproperlyConfigured as error:
        print(error)
settings.EMBEDQ = {"PATH": url}
django.setup()
task = __import__("django.tasks" if django.VERSION >= (6,) else "django_tasks", fromlist="*").task

@task
def name_of_app():
    return flask.current_app.name

init_app(flask.Flask("shop"), get_broker())
result = name_of_app.enqueue()
print("route:", get_broker().holder.node.route)
call_command("runconsumers", burst=True)
result.refresh()
print(result.return_value)
"""


@host_or_database
def test_django_tasks_and_flask(application_url, route):
    url = application_url
    done = run([sys.executable, "-c", FRAMEWORKS], input=url, capture_output=True, text=True)
    assert done.stdout.endswith("Stopped.\nshop\n"), done.stderr
    assert f"route: {route}\n" in done.stdout
    assert done.stdout.count("got a URL") == 2
    assert f"Using {hide_password(url)}" in done.stdout
    assert SECRET not in done.stdout + done.stderr


@pytest.mark.parametrize("isolation", [Sandbox, temporary_databases])
def test_tests_need_neither_postgresql_nor_psycopg(isolation, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "psycopg", None)
    url = f"postgresql://shop:secret@/shop?host={tmp_path}"
    broker, same, other = Broker(url, sidecar=True), Broker(url), Broker(f"{url}&schema=other")
    double = broker.job(lambda n: 2 * n, name="double")
    with isolation(), broker:
        assert double.enqueue(2).result(TIMEOUT_S) == 4
        broker.queue("q").put(1)
        assert [each.queue("q").stats().length for each in (same, other)] == [1, 0]


def test_statistics_count_the_same_events_as_for_a_file(location):
    broker = Broker(location)
    queue = broker.queue("q", retry=RetryPolicy(max_attempts=2, base=0, cap=0))

    @queue.consumer
    def fail(body: bytes):
        raise ValueError(body)

    with broker:
        queue.put(b"1")
        queue.join(TIMEOUT_S)
        names = ("consumer_registered", "handler_failed", "dead", "started")
        wait_until(lambda: broker.stats().events.get("dead"))
        assert [broker.stats().events.get(name) for name in names] == [1, 2, 1, 1]
        assert queue.stats().events["handler_failed"] == 2
