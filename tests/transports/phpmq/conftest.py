"""An in-memory broker on the real clock."""

import pytest

from embedq import Broker


@pytest.fixture
def broker():
    with Broker(":memory:") as broker:
        yield broker
