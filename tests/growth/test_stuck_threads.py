"""A thread pool regains its concurrency when the threads that it could not replace return."""

import threading
from unittest.mock import patch

import pytest

from embedq.workers.pools import thread_pool
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.workers.conftest import consumer_env

pytestmark = pytest.mark.slow

CONCURRENCY = 2


@pytest.fixture
def env(tmp_path):
    with consumer_env("host", tmp_path) as made:
        yield made


@pytest.fixture
def release():
    """An event that blocks the handlers until it is set."""
    event = threading.Event()
    yield event
    event.set()


def start_pool(env, release):
    manager = env.consume(
        lambda order: release.wait(TIMEOUT_S), timeout=0.02, concurrency=CONCURRENCY
    )
    return manager.pools[0]


def check_recovery(env, pool, release):
    wait_until(lambda: pool.ended)
    pool.check = lambda _now: None  # a slow machine must not cause further timeouts
    release.set()
    wait_until(lambda: pool.stuck == 0)
    with pool._lock:
        assert len(pool._slots) == CONCURRENCY
    wait_until(env.drained)


def test_pool_recovers_from_the_limit_of_stuck_threads(env, release, monkeypatch):
    monkeypatch.setattr(thread_pool, "STUCK_MAX", 2)
    pool = start_pool(env, release)
    env.put(*[b"0"] * 10)
    wait_until(lambda: env.count("consumer_error") == CONCURRENCY)
    assert pool.stuck == 2 + CONCURRENCY
    check_recovery(env, pool, release)


def test_pool_recovers_from_the_thread_limit_of_the_system(env, release):
    pool = start_pool(env, release)
    with patch.object(pool, "_add_slot", side_effect=RuntimeError("can't start new thread")):
        env.put(*[b"0"] * 10)
        wait_until(lambda: env.count("consumer_error") == CONCURRENCY)
    check_recovery(env, pool, release)


def test_closed_pool_starts_no_thread(env, release, monkeypatch):
    monkeypatch.setattr(thread_pool, "STUCK_MAX", 0)
    pool = start_pool(env, release)
    env.put(*[b"0"] * 10)
    wait_until(lambda: env.count("consumer_error") == CONCURRENCY)
    pool.close()
    release.set()
    wait_until(lambda: pool.stuck == 0)
    with pool._lock:
        assert pool._number == CONCURRENCY
