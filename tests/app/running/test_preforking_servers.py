"""Applications that use their broker at import time work under servers that fork afterwards."""

import json
import os
import shutil
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

from embedq import Broker
from embedq.storage.disk.lockfile import owner_of
from tests.app.harness import LONG, all_messages
from tests.app.preforking import GUNICORN, NO_MASTER, QUEUES, START, UWSGI, WSGI
from tests.app.web_server import run_server, session_pids
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = [
    pytest.mark.reliability,
    pytest.mark.system,
    pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: /proc"),
]

LISTEN = f"broker.listen('sspq+unix://' + os.getcwd() + '/s?queue=orders'); {START}"
DJANGO = "from embedq.contrib.django import start; import django.conf as c\n"
DJANGO += "c.settings.configure(); start(broker)"
#: The command, the broker's arguments, the job's arguments and the startup code.
CASES = {
    "uwsgi-put": (UWSGI, "", "", ""),
    "uwsgi-django": (UWSGI, "", "", DJANGO),
    "uwsgi-subprocesses": (UWSGI, "sidecar=True", "pool='process'", START),
    "gunicorn-start": (GUNICORN, "", "", START),
}
if LONG:
    CASES |= {
        "uwsgi-listener": (UWSGI, "role='host'", "", LISTEN),
        "uwsgi-threads": ([*UWSGI, "--threads", "2"], "", "", START),
        "uwsgi-lazy": ([*UWSGI, "--lazy-apps"], "", "", START),
        "uwsgi-hooks": ([*UWSGI, "--py-call-uwsgi-fork-hooks"], "", "", START),
        "uwsgi-no-master": (NO_MASTER, "", "", START),
        "gunicorn-processes": (GUNICORN, "", "pool='process'", START),
    }


@pytest.mark.parametrize("name", CASES)
def test_every_request_is_stored_once_and_the_server_stops(tmp_path, name):
    command, arguments, pool, startup = CASES[name]
    if command[0] == "uwsgi":
        uwsgi = shutil.which("uwsgi") or pytest.skip("uwsgi is not installed")
        command = [os.path.abspath(uwsgi), *command[1:]]  # noqa: PTH100
    (tmp_path / "queues.py").write_text(QUEUES.format(arguments=arguments, pool=pool))
    (tmp_path / "wsgi.py").write_text(WSGI.format(startup=startup))
    path, sent, workers = tmp_path / "shop.db", [], set()

    def request(text):
        with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", text)
            pid, result = json.load(connection.getresponse())
        assert result == text.upper()
        return pid

    def count_workers():
        texts = [f"/order-{len(sent) + n}" for n in range(4)]
        with ThreadPoolExecutor(4) as threads:
            workers.update(threads.map(request, texts))
        sent.extend(texts)
        return len(workers)

    with run_server(tmp_path, command) as (server, port):
        wait_until(lambda: count_workers() == 2)
        if "no-master" in name:
            os.killpg(server.pid, signal.SIGTERM)
        else:
            host = owner_of(path).pid
            assert (host == server.pid) == name.startswith("gunicorn")
            victim = host if host in workers else min(workers)
            os.kill(victim, signal.SIGKILL)
            wait_until(lambda: victim not in session_pids(server.pid))
            wait_until(lambda: count_workers() == 3)
            if name == "uwsgi-django":
                server.send_signal(signal.SIGHUP)
                wait_until(lambda: workers.isdisjoint(session_pids(server.pid)))
                wait_until(lambda: count_workers() == 5)
            server.terminate()
        server.wait(TIMEOUT_S)
        wait_until(lambda: not session_pids(server.pid) and not owner_of(path).alive)
        log = (tmp_path / "log.txt").read_text()
        assert "Traceback" not in log
        assert "NO MERCY" not in log  # uWSGI had to kill a worker
    with Broker(path) as broker:
        stored = [each.body.decode() for each in all_messages(broker.queue("orders"))]
    assert stored[0] == "import"
    assert sorted(each for each in stored if each != "import") == sorted(sent)


ONE_MODULE = """
{startup}

def application(environ, start_response):
    body = upper.enqueue(environ["PATH_INFO"]).result(50).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
"""


@pytest.mark.parametrize("command", [UWSGI, GUNICORN], ids=["uwsgi", "gunicorn"])
def test_wsgi_module_can_declare_a_process_pool_and_start_the_broker(tmp_path, command):
    if command[0] == "uwsgi":
        uwsgi = shutil.which("uwsgi") or pytest.skip("uwsgi is not installed")
        command = [os.path.abspath(uwsgi), *command[1:]]  # noqa: PTH100
    declarations = QUEUES.format(arguments="", pool="pool='process', concurrency=1")
    (tmp_path / "wsgi.py").write_text(declarations + ONE_MODULE.format(startup=START))
    with (
        run_server(tmp_path, command) as (_, port),
        closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection,
    ):
        connection.request("GET", "/order")
        assert connection.getresponse().read() == b"/ORDER"
