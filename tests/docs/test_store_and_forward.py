"""The store-and-forward example loses and reorders nothing in an outage or after kill -9."""

import json
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from embedq import Broker
from tests import processes
from tests.docs.markdown import ROOT
from tests.polling import wait_until

COMMAND = [sys.executable, str(ROOT / "examples" / "store_and_forward.py")]
#: More than the default limit of attempts.
FAILURES = 6


@pytest.mark.slow
def test_readings_arrive_in_order_after_an_outage_and_a_kill(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    requests, killed = [], threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            requests.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            if len(requests) == FAILURES + 2:  # stored, but the device gets no response
                killed.wait(processes.TIMEOUT_S)
                return
            self.send_response(503 if len(requests) <= FAILURES else 204)
            self.end_headers()

    def run(*arguments):
        command = [*COMMAND, *arguments]
        return processes.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)

    assert run("250").stdout == "250 readings in the buffer\n"
    with Broker(tmp_path / "buffer.db") as broker:
        buffered = [message.id for message in broker.queue("readings").peek(250)]
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            with subprocess.Popen([*COMMAND, "0", url], cwd=tmp_path) as device:
                try:
                    wait_until(lambda: len(requests) == FAILURES + 2)
                finally:
                    processes.kill(device)
            killed.set()
            assert run("10", url).stdout == "0 readings in the buffer\n"
        finally:
            killed.set()
            server.shutdown()

    stored = list({row["id"]: row for rows in requests[FAILURES:] for row in rows})
    assert (stored[:250], len(stored)) == (buffered, 260)
    assert {len(rows) for rows in requests[: FAILURES + 2]} == {100}
    with Broker(tmp_path / "buffer.db") as broker:
        assert broker.queue("readings").dead.list() == []
