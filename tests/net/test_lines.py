"""The example protocol passes the conformance suite."""

from __future__ import annotations

import pytest

from tests.conformance.transport_suite import TransportSuite
from tests.net.dialect import Lines


class TestConformance(TransportSuite):
    @pytest.fixture
    def dialect(self):
        return Lines()
