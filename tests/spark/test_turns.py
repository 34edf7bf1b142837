"""The turns of writes among processes and machines, without PySpark."""

import subprocess
import sys
import threading
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from embedq import Broker
from embedq.broker.jobs import spark_writes
from embedq.spark.consumers import turns
from tests import processes
from tests.polling import wait_until

HOLDER = """
import sys, embedq
from embedq.spark.consumers.turns import turn
with embedq.Broker(":memory:") as broker, turn(sys.argv[1], broker.backend, lambda: None):
    print("ready", flush=True)
    sys.stdin.read()
"""


def other_machine(name, broker):
    """Return whether a worker that shares only the host gets the turn."""
    return broker.backend.admin.take_write_turn(name, "other", 0.0, is_renewal=True)


@pytest.mark.parametrize("is_killed", [False, True])
def test_processes_with_different_databases_take_turns_and_leave_no_file(path, is_killed):
    command, pipe = [sys.executable, "-c", HOLDER, key := str(path)], subprocess.PIPE
    lock = turns._lock_path(turns._digest(key))
    with (
        Broker(path) as broker,
        subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as holder,
    ):
        processes.line_of(holder)
        give_up = Mock(side_effect=LookupError)
        with pytest.raises(LookupError), turns.turn(key, broker.backend, give_up):
            pass
        with turns.turn(f"{key}/other", broker.backend, lambda: None):
            assert holder.poll() is None
        with turns.turn(key, broker.backend, holder.kill if is_killed else holder.stdin.close):
            assert lock.exists()
    assert not lock.exists()


def test_workers_on_different_machines_take_turns(location):
    name = turns._digest("s3a://lake/orders")
    with Broker(location) as host, Broker(location, role="client") as worker:
        admin, checks = host.backend.admin, []

        def release_later():
            checks.append(None)
            if len(checks) == 3:
                other_machine(name, host)

        assert admin.take_write_turn(name, "other", 1000.0, is_renewal=False)
        with turns.turn("s3a://lake/orders", worker.backend, release_later):
            assert len(checks) >= 3
            assert not other_machine(name, host)
        wait_until(lambda: other_machine(name, host))


def test_turn_survives_a_failover(path):
    name = turns._digest(key := str(path))
    with ExitStack() as first:
        first.enter_context(Broker(path, role="host"))
        with Broker(path, role="client") as worker, turns.turn(key, worker.backend, lambda: None):
            first.close()
            with Broker(path, role="host") as successor:
                wait_until(lambda: not other_machine(name, successor))


def test_turn_expires_and_a_new_host_waits_for_its_holders(clock):
    engine = Mock(monotonic=clock.monotonic, opened_at=clock.monotonic(), write_turns={})

    def take(owner, *, is_renewal=False):
        return spark_writes.take_turn(engine, "orders", owner, 10.0, is_renewal=is_renewal)

    assert [take("new"), take("old", is_renewal=True)] == [False, True]
    clock.advance(9)
    assert not take("new")
    clock.advance(2)
    assert take("new")


def test_write_proceeds_if_the_host_does_not_respond(path, monkeypatch):
    monkeypatch.setattr(turns, "_HOST_TIMEOUT_S", 0.0)
    backend, may_respond = Mock(), threading.Event()
    backend.admin.take_write_turn.side_effect = lambda *_, **__: may_respond.wait(60)
    with turns.turn(str(path), backend, lambda: None):
        may_respond.set()
