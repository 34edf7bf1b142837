"""Consumers prefetch again when the error that prevented it has ended."""

import errno
import logging
from unittest.mock import patch

import pytest

from embedq.errors import StoreBusy
from embedq.ipc.progress.table import ProgressTable
from embedq.storage.ops import OpenSession
from embedq.workers.claiming import prefetch
from tests.polling import wait_until
from tests.workers.conftest import consumer_env

pytestmark = pytest.mark.slow

MESSAGES = 100


@pytest.fixture
def env(tmp_path, monkeypatch):
    """A host of a file and its client. Claim sizes do not depend on the machine's speed."""
    monkeypatch.setattr(prefetch, "PREFETCH_S", 1e6)
    monkeypatch.setattr(prefetch, "HOLD_S", 1e6)
    with consumer_env("client", tmp_path) as made:
        yield made


def handler(body: bytes):
    pass


def commits_per_message(env):
    before = env.engine.writer.commits
    env.put(*[b"x"] * MESSAGES, kind=0)
    wait_until(env.drained)
    return (env.engine.writer.commits - before) / MESSAGES


@pytest.mark.parametrize(
    ("owner", "method", "error"),
    [
        (ProgressTable, "persist", OSError(errno.ENOSPC, "simulated")),
        (OpenSession, "execute", StoreBusy("simulated")),
    ],
    ids=["full_disk", "failed_commit"],
)
def test_host_prefetches_after_it_could_not_create_a_progress_table(
    env, monkeypatch, caplog, owner, method, error
):
    caplog.set_level(logging.WARNING, "embedq")
    with patch.object(owner, method, side_effect=error) as failing:
        with monkeypatch.context() as in_host:
            in_host.setattr(env, "backend", env.engine)
            env.consume(handler)
        assert commits_per_message(env) >= 1
        wait_until(lambda: failing.call_count >= 3, description="repeated attempts")
    wait_until(lambda: commits_per_message(env) < 0.25, description="prefetching")
    assert sum("simulated" in message for message in caplog.messages) == 1


def test_client_prefetches_after_it_could_not_open_the_recall_counters(env):
    error = OSError(errno.EMFILE, "simulated")
    with patch("embedq.ipc.progress.shared_recalls.open_descriptor", side_effect=error):
        env.consume(handler)
        assert commits_per_message(env) >= 1
    assert commits_per_message(env) < 0.25
