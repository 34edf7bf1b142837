"""The README's examples, pasted in order, print what it says."""

import signal
import socket
import subprocess
import sys
from functools import partial

import pytest

from embedq_transports.phpmq.wire import Publish, encode
from tests.docs import console
from tests.docs.markdown import ROOT, blocks, readme_example
from tests.docs.programs import find_program
from tests.platforms import require
from tests.processes import TIMEOUT_S, lines_until, run

README = (ROOT / "README.md").read_text("utf-8")
OUTPUT = "".join(block.text for block in blocks(README) if block.info == "output")


def publish_with_python(port, queue=b"readings", body=b"19.25"):
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as client:
        client.sendall(encode(Publish(queue, body)))


def publish_with_the_php_command(port):
    find_program("php")
    [command] = [block.text for block in blocks(README) if block.text.startswith("php ")]
    assert ":9100" in command
    run(["sh", "-c", command.replace(":9100", f":{port}")], check=True)


def run_with_listener(source, folder, publish, expected="19.25 degrees"):
    """Run the examples, publish a message and stop them. Return the lines that they printed."""
    require("a POSIX shell")  # Windows cannot send SIGTERM.
    # The test uses a free port, and prints it once the listener is bound.
    hook = "broker.on('listening', lambda notice: print(notice.fields['listener']))\n"
    source = source.replace(":9100", ":0").replace("broker.listen(", f"{hook}broker.listen(")
    (folder / "app.py").write_text(source)
    command = [sys.executable, "-u", "-W", "error", "app.py"]
    options = {"cwd": folder, "env": console.environment(), "text": True}
    with subprocess.Popen(command, stdout=subprocess.PIPE, **options) as application:
        try:
            *printed, listener = lines_until(application, "phpmq://", seconds=240)
            publish(int(listener.rpartition(":")[2]))
            printed += lines_until(application, expected, seconds=240)
            application.send_signal(signal.SIGTERM)
            assert application.wait(TIMEOUT_S) == 0
        finally:
            application.kill()
    return printed


@pytest.mark.slow
def test_every_run_prints_only_the_documented_output(tmp_path):
    source = "\n".join(block.text for block in blocks(README) if block.info == "python")
    (tmp_path / "app.py").write_text(source)
    options = {"cwd": tmp_path, "env": console.environment(), "text": True}
    for _ in range(2):
        done = run([sys.executable, "app.py"], capture_output=True, **options)
        assert (done.returncode, done.stdout, done.stderr) == (0, OUTPUT, "")
    assert "ValueError" in (tmp_path / "app.log").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "publish",
    [publish_with_python, pytest.param(publish_with_the_php_command, marks=pytest.mark.system)],
)
def test_the_consumer_receives_a_message_from_the_listener(tmp_path, publish):
    printed = run_with_listener(readme_example("broker.listen("), tmp_path, publish)
    assert printed[-1] == "19.25 degrees"


@pytest.mark.spark
def test_all_examples_run_to_their_end(tmp_path):
    source = "\n".join(block.text for block in blocks(README) if block.info.startswith("python"))
    sale = '{"shop": "north", "cents": 250}'
    later = ["Press Ctrl-C to stop", "saved {'north': 250}"]
    publish = partial(publish_with_python, queue=b"sales", body=sale.encode())
    assert run_with_listener(source, tmp_path, publish, later[-1]) == OUTPUT.splitlines() + later
    assert all(line in README for line in [sale, *later])
