"""A running broker with a virtual clock, listeners for the example protocol, and certificates."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
import trustme

from embedq import Broker
from embedq.app.listeners import BrokerListener
from embedq.net import NetLimits, shutdown, sockets
from tests.net.lines import LINES
from tests.net.loop_errors import loop_errors  # noqa: F401
from tests.net.stopping import HOUR, UNREAD, UNSTORED


@pytest.fixture
def broker(path, clock):
    with Broker(path, clock=clock, durability="normal") as broker:
        broker.queue("q")
        yield broker


@pytest.fixture
def listen(broker) -> Callable[..., BrokerListener]:
    """Start a listener. Keyword arguments that name limits are collected into NetLimits."""

    def listen(url: str = "lines://127.0.0.1:0", **given: object) -> BrokerListener:
        names = NetLimits.__dataclass_fields__.keys() & given.keys()
        limits = {name: given.pop(name) for name in names}
        if limits:
            given["limits"] = NetLimits(**limits)
        return broker.listen(url, transport=LINES, **given)

    return listen


@pytest.fixture
def loopback_only(monkeypatch):
    """Bind to 127.0.0.1 whichever host the URL names."""
    bind = sockets.bind

    def bind_loopback(endpoint, port, **options):
        return bind(replace(endpoint, host="127.0.0.1"), port, **options)

    monkeypatch.setattr(sockets, "bind", bind_loopback)


@pytest.fixture(scope="session")
def certs(tmp_path_factory):
    """Create two CAs (ca-N.pem) and a key with its certificate chain from each (pair-N.pem)."""
    folder = tmp_path_factory.mktemp("papers")
    for number in (1, 2):
        authority = trustme.CA(key_type=trustme.KeyType.ECDSA)
        authority.cert_pem.write_to_path(str(folder / f"ca-{number}.pem"))
        issued = authority.issue_cert("localhost", common_name=f"anna-{number}")
        issued.private_key_and_cert_chain_pem.write_to_path(str(folder / f"pair-{number}.pem"))
    return folder


@pytest.fixture
def set_quiet(monkeypatch):
    """Remove the time limits of a stop, so that no result depends on the speed of the machine.

    A client is then quiet as soon as its input is processed, unless the test sets another time.
    """
    monkeypatch.setattr(shutdown, "_STALL_S", HOUR)
    monkeypatch.setattr(shutdown, "_COMMIT_TIMEOUT_S", HOUR)
    monkeypatch.setattr(shutdown, "_QUIET_S", 0)
    return lambda seconds: monkeypatch.setattr(shutdown, "_QUIET_S", seconds)


@pytest.fixture
def warnings(caplog):
    """Return the listeners' log messages, with the two expected ones abbreviated."""

    def abbreviate(text):
        return next((each for each in (UNREAD, UNSTORED) if each in text), text)

    return lambda: [abbreviate(x.getMessage()) for x in caplog.records if x.name == "embedq.net"]
