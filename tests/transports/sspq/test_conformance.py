"""SSPQ passes the transport conformance suite."""

from __future__ import annotations

import pytest

from tests.conformance.transport_suite import DeploymentSuite, Dialect
from tests.transports.sspq.dialect import SspqDialect


class TestConformance(DeploymentSuite):
    @pytest.fixture
    def dialect(self) -> Dialect:
        return SspqDialect()
