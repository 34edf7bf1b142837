"""Redelivery and attempt counting when a client is killed, suspended or disconnected."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from embedq import QueuePolicy
from embedq.broker.host import open_engine
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.ipc import protocol
from embedq.ipc.host import session_manager
from embedq.ipc.progress.table import read_slots
from embedq.ipc.protocol import WORKER_DIED, WorkerExit
from embedq.ipc.runtime_dir import resolve_runtime_dir
from embedq.message import ErrorInfo
from embedq.telemetry.events import Notice
from tests.ipc.conftest import Host
from tests.ipc.peer import done
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import line_of, suspend
from tests.routes import socket_only

pytestmark = [pytest.mark.slow, socket_only]

ROOT = Path(__file__).resolve().parents[3]


class Holder:
    """A process that holds deliveries."""

    def __init__(
        self, host: Host, limit: int, started: int, supervisor: bytes | None = None
    ) -> None:
        self.folder = resolve_runtime_dir(host.path)
        arguments = [host.server.endpoint, str(self.folder), str(host.group_id), str(limit)]
        arguments += [str(started), *([] if supervisor is None else [supervisor.hex()])]
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tests.ipc.holder", *arguments],
            cwd=ROOT,
            start_new_session=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.token = bytes.fromhex(line_of(self.process).strip())
        self.table = self.folder / f"{self.token.hex()}.marks"
        assert line_of(self.process) == f"holding {limit}\n"

    def send(self, word: str) -> str:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{word}\n")
        self.process.stdin.flush()
        return line_of(self.process)

    def end(self) -> None:
        self.process.kill()
        self.process.communicate()


Hold = Callable[..., Holder]


@pytest.fixture
def hold(host: Host) -> Iterator[Hold]:
    holders: list[Holder] = []

    def start(limit: int, started: int, supervisor: bytes | None = None) -> Holder:
        holder = Holder(host, limit, started, supervisor)
        holders.append(holder)
        return holder

    yield start
    for holder in holders:
        holder.end()


def put(host: Host, count: int) -> list[int]:
    return list(host.engine.put_many(host.queue, [b"%d" % n for n in range(count)]))


@pytest.fixture
def frequent_heartbeats(monkeypatch):
    monkeypatch.setattr("embedq.ipc.host.router._HEARTBEAT_MS", 100)


@pytest.fixture
def wait_for_reports(monkeypatch):
    monkeypatch.setattr("embedq.ipc.host.recovery._REPORT_TIMEOUT_S", 60)


def disable_grace_timeout(host: Host) -> None:
    """Disable the reconnect timeout, so that only exit detection can end a session."""
    host.server._sessions._grace_s = 3_600.0


def test_progress_table_survives_a_kill(host: Host, hold: Hold) -> None:
    put(host, 3)
    holder = hold(3, 2)
    host.server.stop()  # prevents the host from removing the table
    holder.end()
    counters = sorted(word for word in read_slots(holder.table) if word)
    assert counters == sorted(lease.counter for lease in host.group.leases.values())[:2]


def test_killed_client_counts_an_attempt_only_for_started_deliveries(
    host: Host, hold: Hold
) -> None:
    events: list[Notice] = []
    host.engine.events.on("worker_died", events.append)
    seqs = put(host, 4)
    disable_grace_timeout(host)
    holder = hold(4, 1)
    peer = host.peer()
    holder.end()
    leases = peer.settle_and_claim(group=host.group_id, most=4, wait_ms=20_000).leases
    wait_until(lambda: not host.server.stats.sessions > 1)
    while len(leases) < 4:
        leases += peer.settle_and_claim(group=host.group_id, most=4, wait_ms=20_000).leases
    attempts = {lease.message.seq: (lease.attempt, lease.suspect) for lease in leases}
    assert attempts == {
        seqs[0]: (2, True),
        **dict.fromkeys(seqs[1:], (1, False)),
    }
    rows = host.engine.store.deliveries(seqs[0])
    assert [row.outcome for row in rows] == [Outcome.CRASHED, None]
    assert [row.crashes for row in rows] == [1, 1]
    assert rows[0].error is not None
    assert ErrorInfo.decode(rows[0].error).type == "WorkerDied"
    wait_until(lambda: events)
    fields = events[0].fields
    assert (fields["worker"], fields["pid"]) == ("holder", holder.process.pid)
    assert (fields["started"], fields["released"], fields["rss"]) == (1, 3, 0)
    wait_until(lambda: not holder.table.exists())


def test_prefetched_messages_do_not_count_an_attempt_after_a_kill(host: Host, hold: Hold) -> None:
    seqs = put(host, 20)
    holder = hold(20, 2)
    assert holder.send("done") == "noted\n"
    holder.end()
    peer = host.peer()
    found: dict[int, tuple[int, bool]] = {}
    while len(found) < 19:
        leases = peer.settle_and_claim(group=host.group_id, most=20, wait_ms=20_000).leases
        assert leases, found
        found |= {lease.message.seq: (lease.attempt, lease.suspect) for lease in leases}
    assert found == dict.fromkeys(seqs[2:], (1, False)) | {seqs[1]: (2, True)}
    assert not host.engine.store.messages(seqs[:1])


@pytest.mark.usefixtures("wait_for_reports")
def test_supervisor_report_is_stored_with_the_attempt(host: Host, hold: Hold) -> None:
    (seq,) = put(host, 1)
    supervisor = host.peer()
    holder = hold(1, 1, supervisor.token)
    holder.end()
    frame = '  File "x.py", line 1\n'
    report = WorkerExit(holder.token, -11, 1 << 20, "Segmentation fault", frame)
    args = msgspec.Raw(msgspec.msgpack.encode(report))
    assert isinstance(
        supervisor.request(lambda n: protocol.Call(n, WORKER_DIED, args)), protocol.CallResult
    )
    (lease,) = supervisor.settle_and_claim(group=host.group_id, most=1, wait_ms=20_000).leases
    assert (lease.attempt, lease.suspect) == (2, True)
    error = host.engine.store.deliveries(seq)[0].error
    assert error is not None
    assert ErrorInfo.decode(error).type == "SIGSEGV"
    assert "x.py" in ErrorInfo.decode(error).traceback


@pytest.mark.usefixtures("wait_for_reports")
def test_host_can_be_the_supervisor(host: Host, hold: Hold) -> None:
    (seq,) = put(host, 1)
    holder = hold(1, 1, os.urandom(16))
    holder.end()
    host.server.report(WorkerExit(holder.token, -9))
    (lease,) = host.peer().settle_and_claim(group=host.group_id, most=1, wait_ms=20_000).leases
    assert lease.attempt == 2
    error = host.engine.store.deliveries(seq)[0].error
    assert error is not None
    assert ErrorInfo.decode(error).type == "SIGKILL"


@pytest.mark.usefixtures("wait_for_reports")
def test_requested_exit_of_an_idle_worker_is_not_reported_as_a_death(
    host: Host, hold: Hold
) -> None:
    events: list[Notice] = []
    host.engine.events.on("worker_died", events.append)
    put(host, 2)
    idle, busy = hold(1, 0, os.urandom(16)), hold(1, 1, os.urandom(16))
    for holder in (idle, busy):  # neither sends Bye
        holder.end()
        host.server.report(WorkerExit(holder.token, 0, was_requested=True))
    wait_until(lambda: events and not host.server.stats.sessions)
    assert [notice.fields["pid"] for notice in events] == [busy.process.pid]
    wait_until(lambda: not idle.table.exists())


@pytest.mark.parametrize("supervisor", ["gone", "blocked"])
def test_missing_supervisor_report_times_out(
    host: Host, hold: Hold, monkeypatch: pytest.MonkeyPatch, supervisor: str
) -> None:
    is_gone = supervisor == "gone"
    monkeypatch.setattr("embedq.ipc.host.recovery._BLOCKED_SUPERVISOR_S", 3_600 if is_gone else 0)
    disable_grace_timeout(host)
    put(host, 1)
    peer = host.peer()
    holder = hold(1, 1, os.urandom(16) if is_gone else peer.token)
    holder.end()
    (lease,) = peer.settle_and_claim(group=host.group_id, most=1, wait_ms=20_000).leases
    assert lease.attempt == 2


def test_message_that_repeatedly_kills_its_worker_is_dead_lettered(host: Host, hold: Hold) -> None:
    host.engine.queue("orders", QueuePolicy(max_attempts=9, max_crashes=2))
    (seq,) = put(host, 1)
    for _ in range(2):
        hold(1, 1).end()
    wait_until(lambda: host.queue.dead == 1)
    letter = host.engine.store.dead_letter(seq, host.group_id)
    assert letter is not None
    assert letter.reason == Reason.CRASHED
    assert "2 attempts started, 2 crashes" in letter.detail
    assert host.group.leases == {}


def test_worker_crash_count_survives_a_host_restart(host: Host, hold: Hold) -> None:
    put(host, 1)
    hold(1, 1).end()
    wait_until(lambda: host.group.index.suspects)
    host.server.stop()
    host.engine.close()
    with open_engine(host.path) as engine:
        group = engine.group(engine.queue("orders"))
        (lease,) = engine.claim(group)
        assert (lease.attempt, lease.is_suspect) == (2, True)
        assert lease.entry is not None
        assert lease.entry.crashes == 1


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux")
@needs("SIGSTOP")
def test_suspended_client_loses_its_leases(frequent_heartbeats, host, hold):
    events: list[Notice] = []
    host.engine.events.on("client_lost", events.append)
    first, second = put(host, 2)
    holder = hold(2, 1)
    suspend(holder.process)
    peer = host.peer()
    leases: list[protocol.WireLease] = []
    while len(leases) < 2:
        n = peer.n()
        peer.send(protocol.SettleAndClaim(n, [], host.group_id, 2, None))
        response = peer.response_to(n, 30)  # heartbeat timeout plus grace period
        assert isinstance(response, protocol.SettleAndClaimResult)
        leases += response.leases
    assert {lease.message.seq: lease.attempt for lease in leases} == {first: 2, second: 1}
    wait_until(lambda: events)
    os.kill(holder.process.pid, signal.SIGCONT)
    assert peer.settle_and_claim(*[done(lease, host.group_id) for lease in leases]).stale == []


def test_disconnected_client_loses_its_leases_after_the_grace_period(host: Host) -> None:
    put(host, 1)
    peer = host.peer()
    (lease,) = peer.settle_and_claim(group=host.group_id, most=1, keep=True).leases
    host.server._sessions._grace_s = 0.05
    peer.close()  # the process keeps running
    other = host.peer()
    (again,) = other.settle_and_claim(group=host.group_id, most=1, wait_ms=20_000).leases
    assert (again.message.seq, again.attempt) == (lease.message.seq, 2)  # no progress table


def test_acks_sent_before_a_kill_take_effect(host: Host, hold: Hold) -> None:
    put(host, 3)
    holder = hold(3, 3)
    assert holder.send("answer") == "answered\n"
    holder.end()
    wait_until(lambda: host.server.stats.sessions == 0)
    assert host.group.acked == 3
    assert host.queue.stored == 0


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: needs pidfds")
def test_exit_is_detected_while_a_forked_child_holds_the_connection(
    host: Host, hold: Hold
) -> None:
    disable_grace_timeout(host)
    put(host, 1)
    holder = hold(1, 1)
    assert holder.send("fork") == "forked\n"
    holder.process.kill()
    (lease,) = host.peer().settle_and_claim(group=host.group_id, most=1, wait_ms=20_000).leases
    assert lease.attempt == 2


@pytest.mark.parametrize("early_checks", [0, 2])
def test_exit_is_detected_by_the_file_lock_without_a_pidfd(
    host: Host, hold: Hold, monkeypatch: pytest.MonkeyPatch, early_checks: int
) -> None:
    monkeypatch.setattr(session_manager, "watch_process", lambda _: None)
    disable_grace_timeout(host)
    put(host, 1)
    holder = hold(1, 1)
    # The kernel can close the connection of an exiting process before it releases the lock.
    is_alive, answers = session_manager.is_alive, [True] * early_checks
    monkeypatch.setattr(
        session_manager, "is_alive", lambda path: answers.pop() if answers else is_alive(path)
    )
    holder.end()
    (lease,) = host.peer().settle_and_claim(group=host.group_id, most=1, wait_ms=20_000).leases
    assert lease.attempt == 2
