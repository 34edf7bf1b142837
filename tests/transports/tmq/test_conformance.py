"""Runs the transport conformance suite against TMQ."""

from __future__ import annotations

import pytest

from tests.conformance.transport_suite import DeploymentSuite, Dialect
from tests.transports.tmq.dialect import TmqDialect


class TestConformance(DeploymentSuite):
    @pytest.fixture
    def dialect(self) -> Dialect:
        return TmqDialect()
