"""The conformance suite for `Store` implementations.

To run it, subclass `StoreSuite` and add a `stores` fixture that returns a `scenario.Stores`.
"""

from __future__ import annotations

from tests.conformance.atomicity import Atomicity
from tests.conformance.counts import Counts
from tests.conformance.dead_letters import DeadLetters
from tests.conformance.dedup import Dedup
from tests.conformance.deliveries import Deliveries
from tests.conformance.groups import Groups
from tests.conformance.loading import Loading
from tests.conformance.offsets import Offsets
from tests.conformance.puts import Puts
from tests.conformance.reopening import Reopening
from tests.conformance.retention import Retention
from tests.conformance.sessions import Sessions
from tests.conformance.settlement import Settlement
from tests.conformance.staging import Staging
from tests.conformance.tails import Tails

SECTIONS = (
    Puts,
    Dedup,
    Deliveries,
    Settlement,
    Groups,
    Retention,
    DeadLetters,
    Loading,
    Counts,
    Reopening,
    Sessions,
    Tails,
    Offsets,
    Staging,
    Atomicity,
)


class StoreSuite(
    Puts,
    Dedup,
    Deliveries,
    Settlement,
    Groups,
    Retention,
    DeadLetters,
    Loading,
    Counts,
    Reopening,
    Sessions,
    Tails,
    Offsets,
    Staging,
    Atomicity,
):
    """All sections of the suite."""
