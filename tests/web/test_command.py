"""`embedq web` with a stopped, running, killed or failed application."""

import signal
import socket
import subprocess
import sys
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner

import embedq.web
from embedq import Broker
from embedq.cli.commands.web import web
from embedq.cli.database import open_backend
from embedq.cli.options import GlobalOptions
from embedq.cli.program import program
from embedq.errors import InvalidOption, ListenFailed
from embedq.ipc.runtime_dir import find_host
from embedq.web.application import Dashboard
from embedq.web.security import AccessPolicy
from embedq.web.source import FileSource
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import line_of, run, suspend
from tests.web.harness import TOKEN, Client, crawl, dead_letter, text_of

HOST = """
import sys
from embedq import Broker

with Broker(sys.argv[1], role="host") as broker:
    broker.queue("orders").put("in progress")
    delivery = broker.queue("orders").get()
    print("ready", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def database(path):
    with Broker(path) as broker:
        dead_letter(broker.queue("orders"), "card 4242")
    return str(path)


@pytest.fixture
def client(database, monkeypatch):
    monkeypatch.setattr("embedq.access.observer.TIMEOUT_S", 60)
    source = FileSource(database, partial(open_backend, GlobalOptions(db=database)))
    with closing(source):
        yield Client(Dashboard(source, AccessPolicy(token=TOKEN)))


@contextmanager
def python(*arguments, **options):
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with subprocess.Popen([sys.executable, *arguments], text=True, **pipes, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
def test_command_serves_the_printed_url_until_stopped(database, stop):
    options = ["--port=0", "--redact=42+", "--read-only"]
    with python("-m", "embedq", "--db", database, "web", *options) as process:
        url = line_of(process).split()[-1]
        assert url.startswith("http://127.0.0.1:")
        with httpx.Client(
            base_url=url.partition("?")[0], follow_redirects=True, trust_env=False, timeout=60
        ) as http:
            assert http.get("/").status_code == 401
            assert "Read-only" in http.get(url).text
            assert "card [hidden]" in http.get("/dead/letter?queue=orders&number=1").text
        process.send_signal(stop)
        assert (process.wait(60), process.stderr.read()) == (0, "")


@pytest.mark.parametrize(
    ("argument", "expected"),
    [
        ("--db=missing.db", InvalidOption),
        ("--token=", InvalidOption),
        ("--host=", InvalidOption),
        ("--host=0.0.0.0", InvalidOption),  # the token is too short
        ("--redact=(", InvalidOption),
        ("--read-only", ListenFailed),
    ],
)
def test_startup_errors(database, argument, expected):
    with socket.create_server(("127.0.0.1", 0)) as used:
        options = ["--db", database, "--token=short", f"--port={used.getsockname()[1]}"]
        # click caches the command's help option, so use the same settings as the root command.
        result = CliRunner().invoke(web, [*options, argument], **program.context_settings)
        assert isinstance(result.exception, expected)


@pytest.mark.reliability
def test_dashboard_follows_the_application_and_never_keeps_the_database(client, database):
    assert "not running" in crawl(client)["/"]
    with python("-c", HOST, database) as host:
        assert line_of(host) == "ready\n"
        wait_until(lambda: find_host(database))
        assert "Running in progress" in text_of(client.page("/queue", name="orders"))
        assert client.get("/healthz").status_code == 200
        assert "embedq_up 1" in client.page("/metrics")
    assert "embedq_up 0" in client.page("/metrics")
    assert "Interrupted in progress" in text_of(client.page("/queue", name="orders"))
    assert client.get("/healthz").status_code == 503
    assert "No dead letters" in client.post("/dead/redrive", queue="orders", number=1).text
    with Broker(database, role="host") as broker:
        broker.wait_until_served()
        assert "not running" not in client.page("/")
        assert [m.body for m in broker.queue("orders").peek()] == [b"in progress", b"card 4242"]


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.1.0", "0.2.0", "0.10.0"])
def test_stored_data_of_a_release_is_shown(client, database, release_envs, tmp_path, version):
    Path(database).unlink()
    script = (
        "import sys, embedq\n"
        "with embedq.Broker(sys.argv[1]) as broker:\n"
        "    orders = broker.queue('orders')\n"
        "    orders.put('card'); orders.get().reject('no'); orders.put('teapot')"
    )
    command = [sys.executable, "-c", script, database]
    run(command, env=release_envs[version], cwd=tmp_path, check=True)
    pages = crawl(client)
    assert "teapot" in client.page("/queue", name="orders")
    assert 'embedq_overdue_seconds{queue="orders"' in client.page("/metrics")
    response = client.submit(client.follow(pages["/dead"], "/dead/redrive"))
    assert "1 dead letter redriven" in response.text


@pytest.mark.slow
def test_recreated_database_discards_the_indexes(client, path):
    assert "ValueError" in client.page("/dead")
    path.unlink()
    assert "does not exist" in client.get("/dead").text
    with Broker(path) as broker:
        dead_letter(broker.queue("orders"), "body", KeyError("sku"))
    page = client.follow(client.page("/dead"), "/dead/group")
    assert "KeyError" in client.follow(client.follow(page, "/dead/letter"), "/dead/group")


def test_failed_store_is_shown_and_fails_the_health_check(path):
    with Broker(path) as broker:
        broker.queue("orders").put(1)
        app = embedq.web.app(broker, token=TOKEN)
        broker.backend.abort("test-thread", OSError("device removed"))
        assert "device removed" in Client(app).page("/")
        assert "device removed" in Client(app).get("/healthz").text
        assert 'queue="orders"' in Client(app).page("/metrics")
        anonymous = Client(app, headers={}).get("/healthz")
        assert (anonymous.status_code, anonymous.text) == (503, "unhealthy\n")


@pytest.mark.parametrize(("role", "status"), [("auto", 200), ("host", 200), ("client", 503)])
def test_unused_broker_is_healthy_if_it_can_become_the_host(path, role, status):
    with Broker(path):
        pass
    broker = Broker(path, role=role)
    client = Client(embedq.web.app(broker, token=TOKEN))
    assert client.get("/healthz").status_code == status
    assert broker.holder.current is None
    broker.stop()
    assert client.get("/healthz").status_code == 503


@pytest.mark.slow
def test_failed_thread_of_a_client_fails_its_health_check(path):
    with Broker(path), Broker(path, role="client") as broker:
        client = Client(embedq.web.app(broker, token=TOKEN))
        assert client.get("/healthz").status_code == 200
        broker.backend.abort("test-thread", RuntimeError("stopped"))
        response = client.get("/healthz")
        assert (response.status_code, "test-thread" in response.text) == (503, True)


@pytest.mark.reliability
@needs("SIGSTOP")
def test_unresponsive_host_falls_back_to_the_file(client, database, monkeypatch):
    monkeypatch.setattr("embedq.access.observer.TIMEOUT_S", 0.1)
    with python("-c", HOST, database, start_new_session=True) as host:
        assert line_of(host) == "ready\n"
        wait_until(lambda: find_host(database))
        suspend(host)
        page = client.page("/dead")
        assert ("not responding" in page, "card declined" in page) == (True, True)
        assert client.get("/healthz").status_code == 503
