"""Publishers that never read lose no message behind the nginx of docs/reference/listeners.md.

`python -m tests.docs.test_nginx_stream` measures that page's table.
"""

import socket
import ssl
import tempfile
from contextlib import contextmanager
from itertools import product
from pathlib import Path

import pytest

from embedq import Broker
from embedq_transports.phpmq import wire as phpmq
from embedq_transports.sspq import wire as sspq
from tests import processes
from tests.app.web_server import run_server
from tests.docs.markdown import ROOT, blocks
from tests.docs.programs import find_program, write_certificates
from tests.polling import wait_until
from tests.web.nginx import LAUNCH

pytestmark = [pytest.mark.slow, pytest.mark.system]

PAGE = (ROOT / "docs/reference/listeners.md").read_text("utf-8")
[DOCUMENTED] = [block.text for block in blocks(PAGE) if block.info == "nginx"]
MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")
BODIES = [b"%0100d" % number for number in range(5000)]
VERSIONS = ("1.2", "1.3")
PROTOCOLS = {
    "phpmq": ("phpmq://127.0.0.1:0", lambda body: phpmq.encode(phpmq.Publish(b"q", body))),
    "sspq": ("sspq://127.0.0.1:0?queue=q", lambda body: sspq.encode(sspq.Send(body, retries=3))),
}


@contextmanager
def behind_nginx(folder, config, listener):
    """Run nginx in front of a listener, and yield its port."""
    nginx = find_program("nginx")
    main = "daemon off; master_process off; pid nginx.pid; events {}\n"
    if MODULE.exists():
        main = f"load_module {MODULE}; {main}"
    elif b"--with-stream" not in processes.run([nginx, "-V"], capture_output=True).stderr.split():
        pytest.skip("the stream module of nginx is not installed")
    assert "listen 9443 " in config
    config = config.replace("listen 9443 ", "listen 127.0.0.1:LISTEN ")
    (folder / "template").write_text(main + config.replace(":9100", f":{listener.address[1]}"))
    with run_server(folder, ["/bin/sh", "-c", LAUNCH, nginx, "PORT"]) as (process, port):
        assert process.poll() is None
        yield port


def publish_with_php(folder, port, version, data):
    script = "$data = stream_get_contents(STDIN); fwrite(stream_socket_client($argv[1]), $data);"
    command = [find_program("php"), "-d", "openssl.cafile=ca.pem", "-r", script]
    address = f"tlsv{version}://127.0.0.1:{port}"
    processes.run([*command, address], input=data, cwd=folder, check=True)


def publish_with_python(folder, port, version, data):
    context = ssl.create_default_context(cafile=folder / "ca.pem")
    context.maximum_version = ssl.TLSVersion[f"TLSv{version.replace('.', '_')}"]
    plain = socket.create_connection(("127.0.0.1", port), processes.TIMEOUT_S)
    with context.wrap_socket(plain, server_hostname="127.0.0.1") as client:
        assert client.version() == f"TLSv{version}"
        client.sendall(data)


PUBLISHERS = (publish_with_php, publish_with_python)


def stored_bodies(folder, config, protocol, version, publish):
    """Publish BODIES through nginx on one connection, and return those that were stored."""
    url, encode = PROTOCOLS[protocol]
    with Broker(":memory:") as broker:
        queue, listener = broker.queue("q", bytes), broker.listen(url)
        with behind_nginx(folder, config, listener) as port:
            publish(folder, port, version, b"".join(map(encode, BODIES)))
            # A closed connection counts as open until its puts are stored.
            wait_until(lambda: listener.stats.accepted and not listener.stats.connections)
        return [message.body for message in queue.peek(len(BODIES) + 1)]


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_the_documented_configuration_loses_no_message(tmp_path, protocol):
    write_certificates(tmp_path)
    for version, publish in product(VERSIONS, PUBLISHERS):
        stored = stored_bodies(tmp_path, DOCUMENTED, protocol, version, publish)
        assert len(stored) == len(BODIES), f"TLS {version}, {publish.__name__}"
        assert stored == BODIES


def measure(folder, runs=10):
    """Print the number of stored messages in each run, for each setting of session tickets."""
    write_certificates(folder)
    documented = "ssl_conf_command NumTickets 0;"
    for setting in ("", "ssl_session_tickets off;", documented):
        print(setting or "default")  # noqa: T201
        config = DOCUMENTED.replace(documented, setting)
        for version, protocol, publish in product(VERSIONS, PROTOCOLS, PUBLISHERS):
            case = (folder, config, protocol, version, publish)
            counts = sorted(len(stored_bodies(*case)) for _ in range(runs))
            print(f"  TLS {version}, {protocol}, {publish.__name__}: {counts}")  # noqa: T201


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        measure(Path(temporary))
