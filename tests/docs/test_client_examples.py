"""The programs in examples/clients, with their real interpreters and the documented commands."""

import json
import os
import re
import shlex
import shutil
import threading
from contextlib import contextmanager

import pytest
import trustme
import uvicorn

import embedq
import embedq.web
from embedq.net import TLS
from embedq.web.server import bind
from tests import processes
from tests.docs.markdown import ROOT, blocks
from tests.docs.programs import find_program, write_certificates
from tests.polling import wait_until
from tests.web.harness import TOKEN

pytestmark = [pytest.mark.slow, pytest.mark.system, pytest.mark.queue("orders", bytes)]

FOLDER = ROOT / "examples" / "clients"
COMMANDS = [
    line
    for block in blocks((FOLDER / "README.md").read_text("utf-8"))
    for line in block.text.replace("\\\n", "").splitlines()
]
API_TOKEN = "a-token-for-the-api-only"
PUBLISHED = '@Grüße, "世界" 🍵 %s &a=\\1\r\n' * 1000
#: Large enough to need many reads, some of which end inside a character.
CONSUMED = "é世🍵\n" * 100_000


class Examples:
    """Runs the commands of the folder's README against listeners on free ports."""

    def __init__(self, broker, queue, folder, *, encrypted):
        self.broker, self.queue, self.folder, self.encrypted = broker, queue, folder, encrypted
        self.authority = write_certificates(folder)
        shutil.copytree(FOLDER, folder, dirs_exist_ok=True)

    def shell(self, command):
        variables = {
            "LC_ALL": "C.UTF-8",
            "no_proxy": "*",
            "EMBEDQ_WEB_API_TOKEN": API_TOKEN,
            "JAVA_TOOL_OPTIONS": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",  # Starts faster.
        }
        options = {"cwd": self.folder, "env": os.environ | variables, "capture_output": True}
        return processes.run(["sh", "-c", command], **options)

    def run(self, name, tls, *arguments):
        """Run a program against the listener that its header names."""
        [url] = re.findall(r"Listener: (\S+)", (FOLDER / name).read_text("utf-8"))
        [port] = re.findall(r":\d+", url)
        listener = self.broker.listen(url.replace(port, ":0"), tls=tls)
        scheme = "(tls|https)" if tls else "(tcp|http)"
        [command] = [each for each in COMMANDS if re.search(rf"{name} {scheme}://\S+ tea$", each)]
        assert port in command
        command = command.replace(port, f":{listener.address[1]}").removesuffix("tea")
        return self.shell(command + shlex.join([PUBLISHED, *arguments]))

    def assert_rejects_invalid_certificates(self, name):
        wrong_name = self.authority.issue_cert("other.example")
        wrong_issuer = trustme.CA().issue_cert("127.0.0.1", common_name="127.0.0.1")
        for issued in (wrong_name, wrong_issuer):
            issued.private_key_and_cert_chain_pem.write_to_path(self.folder / "invalid.pem")
            done = self.run(name, TLS(self.folder / "invalid.pem"))
            assert done.returncode != 0
            assert b"certificat" in (done.stdout + done.stderr).lower()
            assert self.queue.stats().put == 0

    def check(self, name, *arguments):
        """Check that a program stores PUBLISHED and acks only CONSUMED, and return its output."""
        tls = None
        if self.encrypted:
            self.assert_rejects_invalid_certificates(name)
            tls = TLS(self.folder / "cert.pem", self.folder / "key.pem")
        self.broker.queue("orders", str).put(CONSUMED)
        done = self.run(name, tls, *arguments)
        assert done.returncode == 0, done.stderr.decode()
        wait_until(lambda: self.queue.stats().groups[0].leased == 0)
        stats = self.queue.stats()
        assert (stats.put, stats.groups[0].acked, stats.length) == (2, 1, 1)
        with self.queue.get(timeout=processes.TIMEOUT_S) as delivery:
            assert (delivery.body, delivery.attempt) == (PUBLISHED.encode(), 1)
        return done.stdout.decode()

    @contextmanager
    def serve_api(self):
        """Serve the HTTP API with httptools, which requires HTTP/1.1, and yield its URL."""
        app = embedq.web.app(self.broker, token=TOKEN, api_token=API_TOKEN, api_jobs=["shop.*"])
        tls = {"ssl_certfile": self.folder / "cert.pem", "ssl_keyfile": self.folder / "key.pem"}
        scheme, options = ("https", tls) if self.encrypted else ("http", {})
        config = uvicorn.Config(app, http="httptools", ws="none", log_config=None, **options)
        server = uvicorn.Server(config)
        with bind("127.0.0.1", 0) as bound:
            thread = threading.Thread(target=server.run, args=([bound],))
            thread.start()
            try:
                yield f"{scheme}://127.0.0.1:{bound.getsockname()[1]}/api/v1"
            finally:
                server.should_exit = True
                thread.join()


@pytest.fixture(params=["plain", "tls"])
def examples(request, broker, queue, tmp_path):
    return Examples(broker, queue, tmp_path, encrypted=request.param == "tls")


def test_php(examples):
    find_program("php")
    assert examples.check("client.php").split("\n") == [*CONSUMED.split("\n"), ""]


def test_node(examples):
    find_program("node")
    assert examples.check("client.mjs").split("\n") == [*CONSUMED.split("\n"), ""]


def test_curl(examples):
    find_program("curl")
    assert [message["body"] for message in json.loads(examples.check("client.sh"))] == [CONSUMED]


def test_java(examples, broker):
    find_program("javac")  # Only a JDK can run a source file.

    @broker.job(name="shop.refund")
    def refund(order: int) -> list:
        return [order, embedq.wait_for("approval")]

    if examples.encrypted:
        [keytool] = [command for command in COMMANDS if command.startswith("keytool")]
        examples.shell(keytool).check_returncode()
    with examples.serve_api() as api:
        *lines, job_id, _ = examples.check("Client.java", api).split("\n")
    assert lines == CONSUMED.split("\n")
    assert broker.get_job(job_id).result(timeout=processes.TIMEOUT_S) == [17, True]
