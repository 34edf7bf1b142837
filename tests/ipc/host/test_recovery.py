"""Classification of the deliveries of an ended session."""

from __future__ import annotations

import os
from pathlib import Path
from typing import cast

import pytest
from msgspec.structs import replace

from embedq.broker.dispositions import ACK, RELEASED, Nack
from embedq.broker.recovery.idempotence import RequestLog
from embedq.broker.state import GroupState, Lease
from embedq.envelope.lifecycle import Outcome
from embedq.ipc import protocol
from embedq.ipc.host.recovery import OrphanedDeliveries, classify_deliveries
from embedq.ipc.host.session import Session
from embedq.ipc.progress.table import Progress, ProgressTable, read_words
from embedq.ipc.protocol import WorkerExit
from embedq.message import ErrorInfo
from embedq.version import __version__

EPOCH = 3
CAUSE = ErrorInfo("SIGKILL", "the worker was killed")


class Group:
    """A minimal stand-in for GroupState."""

    def __init__(self) -> None:
        self.leases: dict[int, Lease] = {}


class Client:
    """A session with five deliveries: prefetched, running, failed, done and released."""

    def __init__(self, folder: Path, *, epoch: int = EPOCH, marked: bool = True) -> None:
        self.table = ProgressTable.create(folder, os.urandom(16))
        path = str(self.table.path) if marked else None
        hello = protocol.Hello(
            __version__, session=b"x" * 16, name="c", pid=1, progress_table=path
        )
        self.session = Session(hello, RequestLog(1), 8)
        self.group = Group()
        for seq in range(1, 6):
            lease = Lease(cast("GroupState", self.group), seq, 2, 100 + seq, 0.0)
            self.group.leases[seq] = lease
            mark = self.session.add(lease)
            if seq > 1:
                self.table.start(mark, lease.counter)
            if seq in {3, 4}:
                progress = Progress.FAILED if seq == 3 else Progress.DONE
                self.table.end(mark, lease.counter, progress)
            if seq == 5:
                self.table.clear(mark)
        words = read_words(self.table.path)
        self.table.rewrite(epoch, list(enumerate(words[1:])))

    def classify(self, report: WorkerExit | None = None) -> OrphanedDeliveries:
        return classify_deliveries(self.session, EPOCH, CAUSE, report)


@pytest.fixture
def client(tmp_path: Path) -> Client:
    return Client(tmp_path)


def test_only_the_running_delivery_counts_as_a_crash(client: Client) -> None:
    orphans = client.classify()
    assert [lease.seq for lease in orphans.crashed] == [2]
    dispositions = {lease.seq: disposition for lease, disposition in orphans.pairs}
    assert (dispositions[1], dispositions[4], dispositions[5]) == (RELEASED, ACK, RELEASED)
    assert isinstance(dispositions[3], Nack)
    assert dispositions[3].error is not None
    assert CAUSE.message in dispositions[3].error.message
    assert dispositions[3].outcome is Outcome.FAILED
    assert orphans.released == 2
    client.table.close()


def test_timeout_kill_counts_an_attempt_but_no_crash(
    client: Client,
) -> None:
    orphans = client.classify(
        WorkerExit(b"", -9, killed_for="timeout", timeout_s=2.0, delays_s=(1.0, 7.0))
    )
    assert orphans.crashed == []
    disposition = {lease.seq: disposition for lease, disposition in orphans.pairs}[2]
    assert isinstance(disposition, Nack)
    assert (disposition.outcome, disposition.delay_s) == (Outcome.TIMED_OUT, 7.0)  # second attempt
    assert disposition.error is not None
    assert disposition.error.type == "Timeout"
    assert [lease.seq for lease in orphans.started] == [2]
    client.table.close()


def test_drain_kill_releases_the_delivery(client: Client) -> None:
    orphans = client.classify(WorkerExit(b"", -9, killed_for="drain"))
    assert orphans.crashed == []
    assert {lease.seq: disposition for lease, disposition in orphans.pairs}[2] is RELEASED
    assert orphans.released == 3
    client.table.close()


def test_reported_signal_counts_as_a_crash(client: Client) -> None:
    assert [each.seq for each in client.classify(WorkerExit(b"", -11)).crashed] == [2]
    client.table.close()


def test_all_deliveries_crash_without_a_progress_table(tmp_path: Path) -> None:
    client = Client(tmp_path, marked=False)
    assert [lease.seq for lease in client.classify().crashed] == [1, 2, 3, 4, 5]
    client.table.close()


def test_progress_from_another_epoch_is_ignored(tmp_path: Path) -> None:
    client = Client(tmp_path, epoch=EPOCH - 1)
    assert client.classify().released == 5
    client.table.close()


def test_listener_deliveries_count_an_attempt_but_no_crash(
    tmp_path: Path,
) -> None:
    client = Client(tmp_path, marked=False)
    leases = client.session.leases
    leases.update({counter: replace(held, for_listener=True) for counter, held in leases.items()})
    orphans = client.classify()
    assert orphans.crashed == []
    assert len(orphans.timed_out) == 5
    assert {(end.error, end.outcome) for _, end in orphans.pairs if isinstance(end, Nack)} == {
        (CAUSE, Outcome.TIMED_OUT)
    }
    client.table.close()


def test_reissued_listener_deliveries_do_not_count_as_crashes(
    tmp_path: Path,
) -> None:
    client = Client(tmp_path, marked=False)
    for counter, held in list(client.session.leases.items()):
        entry = protocol.HeldLease(1, held.lease.seq, counter, True, outside=True)
        client.session.add_reissued(held.lease, entry)
    assert client.classify().crashed == []
    client.table.close()


def test_listener_bit_in_the_table_prevents_a_crash_count(
    tmp_path: Path,
) -> None:
    """The host that issued the lease, and knew its kind, may have exited too."""
    client = Client(tmp_path)
    (mark, counter) = next(
        (held.slot, counter)
        for counter, held in client.session.leases.items()
        if held.lease.seq == 2
    )
    client.table.start(mark, counter, for_listener=True)
    orphans = client.classify()
    assert orphans.crashed == []
    assert [lease.seq for lease in orphans.timed_out] == [2]
    client.table.close()
