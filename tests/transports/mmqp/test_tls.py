"""MMQP over TLS stores sends in incomplete records, and those that follow its close_notify."""

from __future__ import annotations

import ssl
import time

import pytest
import trustme

from embedq.net import TLS
from embedq_transports.mmqp import MMQP
from tests.interop.mmqp_client import Mack
from tests.interop.tls_client import TlsClient
from tests.polling import wait_until


@pytest.fixture(scope="module")
def certs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("papers")
    authority = trustme.CA(key_type=trustme.KeyType.ECDSA)
    authority.cert_pem.write_to_path(str(folder / "ca.pem"))
    issued = authority.issue_cert("localhost")
    issued.private_key_and_cert_chain_pem.write_to_path(str(folder / "pair.pem"))
    return folder


def test_send_after_the_listeners_close_notify_is_stored(orders, broker, certs):
    listener = broker.listen("mmqp://127.0.0.1:0", transport=MMQP, tls=TLS(certs / "pair.pem"))
    client = TlsClient(listener.address, ssl.create_default_context(cafile=certs / "ca.pem"))
    first, second = (client.record(Mack(("", 0)).request("orders", each)) for each in "ab")
    with client.socket as sock:
        sock.sendall(first)
        while sock.recv(65_536):
            pass
        sock.sendall(second)
    wait_until(lambda: orders.stats().length == 2)


@pytest.mark.parametrize("cut", [1, 5, 6, 500])
def test_message_in_a_split_tls_record_is_stored(orders, broker, certs, cut):
    listener = broker.listen(
        "mmqp://127.0.0.1:0?quiet=1h", transport=MMQP, tls=TLS(certs / "pair.pem")
    )
    client = TlsClient(listener.address, ssl.create_default_context(cafile=certs / "ca.pem"))
    mack = Mack(("", 0))
    one = client.record(mack.request("orders", "one"))
    two = client.record(mack.request("orders", "two " * 500))
    client.socket.sendall(one + two[:cut])
    until = time.monotonic() + 60
    while orders.stats().length < 1:
        assert time.monotonic() < until
        time.sleep(0.005)
    client.socket.sendall(two[cut:])
    assert client.ends() == b""
    assert [each.body[:3] for each in orders.peek(9)] == [b"one", b"two"]
