"""The README's listener example. tests/spark/test_examples.py runs its Spark example."""

import signal
import socket
import subprocess
import sys

import pytest

from embedq_transports.phpmq.wire import Publish, encode
from tests.docs import console
from tests.docs.markdown import ROOT, blocks, readme_example
from tests.docs.programs import find_program
from tests.platforms import require
from tests.processes import TIMEOUT_S, lines_until, run


def publish_with_python(port):
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as client:
        client.sendall(encode(Publish(b"readings", b"19.25")))


def publish_with_the_php_command(port):
    find_program("php")
    found = blocks((ROOT / "README.md").read_text("utf-8"))
    [command] = [block.text for block in found if block.text.startswith("php ")]
    assert ":9100" in command
    run(["sh", "-c", command.replace(":9100", f":{port}")], check=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "publish",
    [publish_with_python, pytest.param(publish_with_the_php_command, marks=pytest.mark.system)],
)
def test_the_consumer_receives_a_message_from_the_listener(tmp_path, publish):
    require("a POSIX shell")  # Windows cannot send SIGTERM.
    # The test uses a free port, and prints it once the listener is bound.
    source = readme_example("broker.listen(").replace(":9100", ":0")
    hook = "broker.on('listening', lambda notice: print(notice.fields['listener']))\n"
    source = source.replace("broker.listen(", f"{hook}broker.listen(")
    (tmp_path / "app.py").write_text(source)
    command = [sys.executable, "-u", "-W", "error", "app.py"]
    options = {"cwd": tmp_path, "env": console.environment(), "text": True}
    with subprocess.Popen(command, stdout=subprocess.PIPE, **options) as application:
        try:
            port = int(lines_until(application, "phpmq://")[-1].rpartition(":")[2])
            publish(port)
            lines_until(application, "19.25 degrees")
            application.send_signal(signal.SIGTERM)
            assert application.wait(TIMEOUT_S) == 0
        finally:
            application.kill()
