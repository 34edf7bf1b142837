"""Access control for the local endpoint on systems where it is a loopback port."""

import os
from contextlib import suppress

import pytest
import zmq

from embedq.ipc import keys, protocol
from embedq.ipc.host.router import TcpConfig
from embedq.ipc.runtime_dir import socket_of
from embedq.platform.endpoint import locate
from embedq.platform.permissions import access_of
from embedq.version import __version__
from tests.ipc.peer import Peer
from tests.ipc.tcp import make_keys
from tests.platforms import windows_only
from tests.polling import wait_until
from tests.routes import socket_only

pytestmark = [windows_only, socket_only]


def test_endpoint_is_on_loopback_and_its_file_is_private(host):
    file = socket_of(host.server.endpoint)
    (router,) = host.server._routers.values()
    assert router.endpoint == locate(host.server.endpoint).address
    assert router.endpoint.startswith("tcp://127.0.0.1:")
    assert access_of(file, file.stat()).mode == 0o600
    assert access_of(file.parent, file.parent.stat()).mode == 0o700


@pytest.mark.parametrize("has_tcp_endpoint", [False, True])
def test_client_without_the_host_key_gets_no_session(unstarted, tmp_path, has_tcp_endpoint):
    host, folder = unstarted, make_keys(tmp_path / "keys", "ada")
    tcp = TcpConfig("tcp://127.0.0.1:0", keys.host_keys(folder)) if has_tcp_endpoint else None
    host.start(tcp=tcp)
    address, host_key = locate(host.server.endpoint)
    ada = keys.client_keys(folder)

    def is_welcome(server_key):
        def prepare(socket):
            socket.reconnect_ivl = -1
            if server_key is not None:
                socket.curve_serverkey = server_key
                socket.curve_publickey, socket.curve_secretkey = ada.pair.public, ada.pair.secret
            monitors.append(socket.get_monitor_socket(zmq.EVENT_DISCONNECTED))

        monitors = []
        with Peer(address, prepare=prepare) as peer, monitors[0] as monitor:
            hello = protocol.Hello(__version__, peer.token, "peer", os.getpid())
            with suppress(zmq.Again):  # the host has already closed the connection
                peer.socket.send(protocol.encode([hello]), zmq.NOBLOCK)
            wait_until(lambda: peer.receive(0) or monitor.poll(0))
            peer.socket.disable_monitor()
            return bool(peer.inbox)

    assert not is_welcome(None)
    assert not is_welcome(ada.host)  # the key of the tcp:// endpoint
    assert host.server.stats.messages == 0
    assert is_welcome(host_key)
