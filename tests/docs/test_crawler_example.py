"""The crawler example stores every page of a local site, although it is killed halfway."""

import subprocess
import sys
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests import processes
from tests.docs.markdown import ROOT

COUNT = 31
#: The only page that links to pages 11 and 12.
BLOCKED = "/5"


def page(number):
    children = [each for each in (2 * number + 1, 2 * number + 2) if each < COUNT]
    links = [*children, f"/{number}#top", "/0", "/missing", "mailto:ann@example.org"]
    return "".join(f'<a href="{link}">{number}</a>' for link in links).encode()


@pytest.mark.slow
def test_every_page_is_stored_after_a_kill(tmp_path):
    site = {f"/{number}": page(number) for number in range(COUNT)}
    requests, reached, killed = [], threading.Event(), threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            requests.append(self.path)
            if self.path == BLOCKED and not reached.is_set():
                reached.set()
                killed.wait(processes.TIMEOUT_S)
            elif self.path in site:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(site[self.path])
            else:
                self.send_error(404)

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.handle_error = lambda *_: None  # the killed crawler resets its connections
        threading.Thread(target=server.serve_forever, daemon=True).start()
        start = f"http://127.0.0.1:{server.server_port}/0"
        command = [sys.executable, str(ROOT / "examples/crawler.py"), start]
        try:
            with subprocess.Popen(command, cwd=tmp_path) as first:
                try:
                    assert reached.wait(processes.TIMEOUT_S)
                finally:
                    first.kill()
            killed.set()
            assert 0 < len(list((tmp_path / "pages").iterdir())) < COUNT
            second = processes.run(command, cwd=tmp_path, capture_output=True, text=True)
        finally:
            server.shutdown()
    assert second.stdout == f"{COUNT} pages stored, 1 failed\n", second.stderr
    assert {path.read_bytes() for path in (tmp_path / "pages").iterdir()} == set(site.values())
    repeated = [path for path, count in Counter(requests).items() if count > 1]
    assert BLOCKED in repeated
    assert len(repeated) < COUNT // 2  # the second run does not start over
