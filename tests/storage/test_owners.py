"""Who owns a file, asked from outside: nothing is written, no lock is lost."""

import os

import pytest

from embedq.clock import VirtualClock
from embedq.errors import StoreInUse
from embedq.storage.files import prepare
from embedq.storage.lockfile import OwnerLock, exclude_owners, owner_of
from tests.storage.rivals import rival


@pytest.fixture
def placed(tmp_path):
    return prepare(tmp_path / "shop.db")


@pytest.fixture
def lock(placed):
    lock = OwnerLock(placed, VirtualClock())
    yield lock
    lock.release(clean=False)


def test_owner_of_is_none_without_a_lock_file(placed):
    assert owner_of(placed.path) is None
    assert not placed.lock_path.exists()


def test_owner_of_reports_this_process_without_dropping_the_lock(placed, lock):
    lock.acquire()
    lock.mark(epoch=7)
    found = owner_of(placed.path)
    assert found is not None
    assert (found.alive, found.pid, found.epoch) == (True, os.getpid(), 7)
    assert found.started_ms == 1_700_000_000_000
    assert rival(placed.path)["code"] == "store_in_use"


@pytest.mark.parametrize("clean", [True, False])
def test_owner_of_reports_how_the_last_host_exited(placed, lock, clean):
    lock.acquire()
    lock.release(clean=clean)
    before = placed.lock_path.read_bytes()
    found = owner_of(placed.path)
    assert found is not None
    assert (found.alive, found.clean, found.pid) == (False, clean, os.getpid())
    assert found.same_boot in {True, None}
    assert placed.lock_path.read_bytes() == before


def test_owner_of_ignores_an_invalid_record(placed):
    placed.lock_path.write_bytes(b"\xff{")
    found = owner_of(placed.path)
    assert found is not None
    assert (found.alive, found.pid, found.clean, found.same_boot) == (False, None, False, None)


def test_exclude_owners_does_not_change_the_lock_file(placed, lock):
    lock.acquire()
    lock.release(clean=False)
    before = placed.lock_path.read_bytes()
    with exclude_owners(placed.path):
        assert rival(placed.path)["code"] == "store_in_use"
    assert placed.lock_path.read_bytes() == before
    assert rival(placed.path)["code"] == "owner"


def test_exclude_owners_fails_if_a_host_is_running(placed, lock):
    lock.acquire()
    with pytest.raises(StoreInUse) as caught, exclude_owners(placed.path):
        raise AssertionError
    assert caught.value.pid == os.getpid()
    assert rival(placed.path)["code"] == "store_in_use"


def test_exclude_owners_does_not_create_a_lock_file(placed):
    with exclude_owners(placed.path):
        assert not placed.lock_path.exists()
