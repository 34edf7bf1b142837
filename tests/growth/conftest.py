import logging

import pytest

from tests.growth.deployment import lower_limits
from tests.growth.meter import all_kinds


@pytest.fixture(autouse=True)
def small_limits(monkeypatch, caplog):
    """Lower each batch size and cap, so that a few hundred rows exceed it."""
    caplog.set_level(logging.CRITICAL, "embedq")
    all_kinds()  # imports the modules, which would otherwise keep the lowered values
    lower_limits(
        monkeypatch,
        {
            "embedq.node.backend._DELETED_QUEUES_KEPT": 4,
            "embedq.broker.batching.BATCH_QUEUES": 10,
            "embedq.broker.batching.BATCH_ROWS": 50,
            "embedq.broker.batching.SCAN_ROWS": 100,
            "embedq.broker.dead_letters.DEAD_LETTER_BATCH": 50,
            "embedq.broker.maintenance.expiry.BATCH_SIZE": 50,
            "embedq.broker.maintenance.gaps._SAVED_MAX": 0,
            "embedq.broker.recovery.interruptions._BATCH_SIZE": 50,
            "embedq.broker.jobs.dynamic_schedules._BATCH_SIZE": 10,
            "embedq.broker.jobs.resumption._CANCEL_BATCH": 50,
            "embedq.broker.jobs.run_now._BATCH_SIZE": 50,
            "embedq.broker.maintenance.maintenance.SESSION_BATCH": 4,
            "embedq.broker.maintenance.purge.PURGE_BATCH": 50,
            "embedq.broker.claims.scan_starts.MIN_MESSAGES": 100,
            "embedq.storage.ops.job_failures.FAILURES_PER_JOB": 5,
            "embedq.storage.workflow_tracker._EXPIRY_BATCH": 50,
        },
    )
