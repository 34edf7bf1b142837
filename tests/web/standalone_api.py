"""The API of `embedq web`, without its HTTP server and its periodic sampling."""

from contextlib import closing, contextmanager

import pytest

from embedq import Broker
from embedq.web.application import Dashboard
from embedq.web.security import AccessPolicy
from embedq.web.source import FileSource
from tests.processes import TIMEOUT_S
from tests.web.api_harness import API, OPTIONS, Api
from tests.web.harness import Client


@contextmanager
def shop_host(url, endpoint="off"):
    broker = Broker(url, endpoint=endpoint)
    broker.job(name="shop.mail")(lambda: None)
    with broker:
        broker.wait_until_served()
        yield broker


@contextmanager
def standalone_api(url, clock):
    """Yield the API and its source. Lookups of the host expire by `clock`."""
    source = FileSource(url, lambda: pytest.fail("the API has opened the database"))
    with pytest.MonkeyPatch.context() as patch, closing(source):
        patch.setattr("embedq.access.observer.SystemClock", clock)
        patch.setattr("embedq.access.observer.TIMEOUT_S", TIMEOUT_S)
        yield Api(Client(Dashboard(source, AccessPolicy(**OPTIONS)), API).request), source
