"""A failing write or sync leaves each operation atomic and the database usable."""

import os

import pytest

from tests.reliability.harness.engine_kills import memory_folder
from tests.reliability.harness.syscall_faults import (
    CALLS,
    FAULTS,
    cases,
    needs_strace,
    sqlite_sync_call,
)

#: Test the first system calls and a sample of the rest; all of them with EMBEDQ_TEST_LONG=1.
STRIDE = 1 if os.environ.get("EMBEDQ_TEST_LONG") else 9

pytestmark = [pytest.mark.reliability, needs_strace]


@pytest.fixture
def folder(tmp_path):
    with memory_folder(tmp_path) as folder:
        yield folder


@pytest.mark.parametrize("half", [0, 1])
@pytest.mark.parametrize(("call", "error"), FAULTS)
def test_operation_is_atomic_when_a_system_call_fails(folder, call, error, half):
    with cases(folder, call, error) as every:
        every.stride = STRIDE
        for kind in CALLS[half::2]:
            outcome = every.every(kind)
            assert outcome.problems == []
            # A backup syncs with fsync, all others with fdatasync.
            assert outcome.faults or "sync" in call, kind


@pytest.mark.parametrize(("call", "error"), FAULTS[:3])
def test_operation_is_atomic_in_the_writer_thread(folder, call, error):
    call = sqlite_sync_call() if "sync" in call else call
    with cases(folder, call, error) as every:
        every.stride = STRIDE
        for kind in ("put", "put_many", "put_drafts", "claim", "ack", "fail", "pair_reject"):
            outcome = every.every(kind, contended=True)
            assert outcome.problems == []
            assert outcome.faults, kind


def test_operation_is_atomic_with_normal_durability(folder):
    with cases(folder, "pwrite64", "EIO") as every:
        every.stride = STRIDE
        for kind in ("put", "ack", "checkpoint"):
            outcome = every.every(kind, durability="normal")
            assert outcome.problems == []
            assert outcome.faults, kind


def test_store_that_continues_after_a_failed_sync_is_detected(folder):
    with cases(folder, sqlite_sync_call(), "EIO") as every:
        outcome = every.every("put", planted="no-stop")
    assert any("kept running" in problem for problem in outcome.problems)


def test_ack_that_fails_on_a_full_disk_is_detected(folder):
    with cases(folder, "pwrite64", "ENOSPC") as every:
        outcome = every.every("ack", planted="no-ballast")
    assert any("store_full" in problem for problem in outcome.problems)
