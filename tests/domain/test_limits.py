"""Default limits."""

import dataclasses

import pytest

from embedq.limits import LIMITS, Limits


def test_limits_cannot_be_changed_in_place():
    with pytest.raises(dataclasses.FrozenInstanceError):
        setattr(LIMITS, "body_bytes", 1)  # noqa: B010


def test_custom_limits_do_not_change_the_defaults():
    small = dataclasses.replace(LIMITS, body_bytes=10)
    assert (small.body_bytes, LIMITS.body_bytes) == (10, 16 * 1024 * 1024)
    assert Limits() == LIMITS


def test_default_limits_are_consistent():
    assert LIMITS.header_bytes <= LIMITS.headers_bytes
    assert LIMITS.body_bytes <= LIMITS.batch_bytes < LIMITS.wal_limit_bytes
    assert LIMITS.lease_min_s < LIMITS.lease_default_s < LIMITS.lease_max_s
    assert LIMITS.load_chunk <= LIMITS.head_max
    assert LIMITS.ballast_bytes < LIMITS.disk_watermark_bytes
    assert LIMITS.max_crashes < LIMITS.attempts_max
