"""Waiting requests under real servers: time limits, transactions and shutdown."""

import http.client
import json
import re
import shlex
import signal
import sys
from contextlib import closing

import httpx
import pytest

from embedq import Broker
from tests.app.web_server import run_server
from tests.docs.markdown import ROOT
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.api_harness import API, API_TOKEN, OPTIONS

pytestmark = pytest.mark.slow

#: Creates the file `waiting` when a request has read its job, and allows waits of an hour.
SHOP = f"""
import pathlib, embedq, embedq.web, embedq.web.api as api
api._MAX_WAIT_S, api._MAX_SINGLE_THREADED_WAIT_S, find = 3600, 0.01, api.JobApi._find
def record(*args):
    pathlib.Path("waiting").touch()
    return find(*args)
api.JobApi._find = record
OPTIONS = {OPTIONS!r}
"""
ASGI = """
from starlette.applications import Starlette
broker = embedq.Broker()
broker.on_worker_stop(lambda: pathlib.Path("drained").touch())
broker.job(name="shop.other")(lambda: None)
app = Starlette(lifespan=broker.lifespan)
app.mount("/", embedq.web.app(broker, **OPTIONS))
"""
WORKER = """
from uvicorn_worker import UvicornWorker
class Worker(UvicornWorker):
    CONFIG_KWARGS = {"timeout_graceful_shutdown": 2}
"""
COMMAND = """
from embedq.cli import main
from embedq.web import server
server._SHUTDOWN_TIMEOUT_S = 1
main()
"""
WSGI = {
    "plain": "app = embedq.web.wsgi_app(embedq.Broker(), **OPTIONS)",
    "flask": """
import flask, embedq.contrib.flask
app = flask.Flask("shop")
app.register_blueprint(embedq.contrib.flask.dashboard(embedq.Broker(), auth=bool, **OPTIONS))
""",
    "django": """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.urls import include, path
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "ATOMIC_REQUESTS": True}
settings.configure(
    SECRET_KEY="test", ALLOWED_HOSTS=["*"], ROOT_URLCONF="shop", EMBEDQ={"PATH": "shop.db"},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "embedq.contrib.django"],
    DATABASES={"default": database, "other": {**database}},
)
app = get_wsgi_application()
from django.http import JsonResponse
from embedq.contrib.django.dashboard import dashboard_urls
def transactions(request):
    return JsonResponse({each.alias: each.in_atomic_block for each in connections.all()})
urls = dashboard_urls(auth=transactions, api_token=OPTIONS["api_token"], api_jobs=["shop.*"])
urlpatterns = [path("own", transactions), path("", include(urls))]
""",
}
GUNICORN = ["gunicorn", "shop:app", "-b", "127.0.0.1:PORT"]


@pytest.fixture
def job(tmp_path):
    """A delayed job in the database of the server."""
    with Broker(tmp_path / "shop.db") as broker:
        broker.wait_until_served()
        yield broker.job(name="shop.report")(lambda: None).using(delay="1d").enqueue()


def start_wait(folder, port, job):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    connection.request("GET", f"/api/v1/jobs/{job.id}?wait=3600", headers=API)
    wait_until((folder / "waiting").exists)
    return closing(connection)


def uvicorn_of_the_guide():
    [command] = re.findall("`(uvicorn .*?)`", (ROOT / "docs/http-api.md").read_text("utf-8"))
    return [*shlex.split(command), "--port", "PORT"]


@needs("fork")
@pytest.mark.parametrize(
    ("source", "command"),
    [
        pytest.param(ASGI, uvicorn_of_the_guide(), id="uvicorn"),
        pytest.param(
            ASGI,
            ["hypercorn", "shop:app", "-b", "127.0.0.1:PORT"],
            id="hypercorn",
            marks=pytest.mark.skipif(
                sys.version_info >= (3, 12),
                reason="only on Python 3.11; see docs/reference/processes.md",
            ),
        ),
        pytest.param(ASGI + WORKER, [*GUNICORN, "-k", "shop.Worker"], id="gunicorn"),
        pytest.param(
            COMMAND,
            [sys.executable, "shop.py", "web", "--port=PORT", "--api-jobs=shop.*"],
            id="embedq web",
        ),
    ],
)
def test_stopping_server_ends_a_wait_with_503(tmp_path, job, source, command):
    (tmp_path / "shop.py").write_text(SHOP + source)
    with (
        run_server(tmp_path, command, EMBEDQ_WEB_API_TOKEN=API_TOKEN) as (server, port),
        start_wait(tmp_path, port, job) as connection,
    ):
        server.terminate()
        response = connection.getresponse()
        assert (response.status, response.getheader("Retry-After")) == (503, "1")
        assert json.load(response)["status"] == 503
        assert server.wait(TIMEOUT_S) in {0, -signal.SIGTERM}  # uvicorn raises the signal again
        assert (tmp_path / "drained").exists() == (source != COMMAND)
        if "hypercorn" not in command:  # asyncio logs the cancellation of hypercorn's own task
            assert "Traceback" not in (tmp_path / "log.txt").read_text()


@needs("fork")
@pytest.mark.parametrize("framework", WSGI)
@pytest.mark.parametrize(("threads", "state"), [(1, "delayed"), (2, "cancelled")])
def test_only_a_single_threaded_server_ends_a_wait_early(tmp_path, job, framework, threads, state):
    (tmp_path / "shop.py").write_text(SHOP + WSGI[framework])
    with (
        run_server(tmp_path, [*GUNICORN, f"--threads={threads}"]) as (_, port),
        start_wait(tmp_path, port, job) as connection,
    ):
        url = f"http://127.0.0.1:{port}/api/v1/jobs/{job.id}"
        options = {"headers": API, "timeout": TIMEOUT_S, "trust_env": False}
        assert httpx.get(f"{url}?wait=0.1", **options).is_success  # longer than the limit
        assert httpx.post(f"{url}/cancel", **options).is_success
        assert json.load(connection.getresponse())["state"] == state


@needs("fork")
def test_django_views_open_no_transaction_with_atomic_requests(tmp_path, job):
    (tmp_path / "shop.py").write_text(SHOP + WSGI["django"])
    with run_server(tmp_path, GUNICORN) as (_, port):
        for path, is_atomic in [("own", True), ("", False), ("jobs", False)]:
            response = httpx.get(
                f"http://127.0.0.1:{port}/{path}", timeout=TIMEOUT_S, trust_env=False
            )
            assert response.json() == {"default": is_atomic, "other": is_atomic}
