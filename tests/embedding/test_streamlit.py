"""Reruns and edits of a page, on a real Streamlit server on loopback."""

import socket
import subprocess
from contextlib import contextmanager

from tests import processes
from tests.embedding.harness import MARKS, PYTHON
from tests.polling import wait_until

pytestmark = MARKS

OPTIONS = """
--server.address=127.0.0.1 --server.headless=true --browser.gatherUsageStats=false
--server.enableCORS=false --server.enableXsrfProtection=false --server.fileWatcherType=poll
""".split()
TASKS = """
from embedq import Broker

broker = Broker("app.db")

@broker.job
def double(number: int) -> int:
    return 2 * number

broker.start()
"""
#: A plain import is not enough, because Streamlit unloads local modules after every edit.
CACHED = """
import streamlit as st

@st.cache_resource
def load_tasks():
    import tasks
    return tasks

double = load_tasks().double
"""
PAGE = """
import streamlit

streamlit.text(f"{version} {{double.enqueue(21).result(timeout=60)}}")
"""
#: One browser session. For each line of input, it runs the page and prints the page's text.
SESSION = """
import sys
from streamlit.proto.BackMsg_pb2 import BackMsg
from streamlit.proto.ForwardMsg_pb2 import ForwardMsg
from websockets.sync.client import connect

url = f"ws://127.0.0.1:{sys.argv[1]}/_stcore/stream"
with connect(url, subprotocols=["streamlit"], proxy=None, open_timeout=60) as server:
    for _ in sys.stdin:
        server.send(BackMsg(rerun_script={"query_string": ""}).SerializeToString())
        text = ""
        while not (message := ForwardMsg.FromString(server.recv(60))).HasField("script_finished"):
            element = message.delta.new_element
            text += element.text.body + element.exception.message
        print(text, flush=True)
"""


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def started(command, **options):
    with subprocess.Popen(command, start_new_session=True, text=True, **options) as process:
        try:
            yield process
        finally:
            processes.kill(process)


def rerun_and_edit(folder, head):
    """Run a page three times, edit it, run it again, and return the server's output."""
    page, log = folder / "page.py", folder / "server.log"
    page.write_text(head + PAGE.format(version="first"))
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    command = [PYTHON, "-m", "streamlit", "run", page, f"--server.port={port}", *OPTIONS]
    with log.open("w") as output, started(command, cwd=folder, stdout=output, stderr=output):
        wait_until(lambda: is_listening(port), interval=0.1)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with started([PYTHON, "-c", SESSION, str(port)], **pipes) as session:

            def rerun():
                print(file=session.stdin, flush=True)
                return processes.line_of(session).strip()

            assert [rerun() for _ in range(3)] == ["first 42"] * 3
            page.write_text(head + PAGE.format(version="edited"))
            wait_until(lambda: rerun() == "edited 42", interval=0.5)
    return log.read_text()


def test_broker_in_the_page_gives_one_warning(tmp_path):
    output = rerun_and_edit(tmp_path, TASKS)
    assert output.count("older definition of page.double") == 1
    assert "st.cache_resource" in output


def test_broker_in_a_cached_module_gives_no_warning(tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    output = rerun_and_edit(tmp_path, CACHED)
    assert "broker" not in output.lower()
    assert "Traceback" not in output
