"""What handlers note is about their own leases, also while those get new names."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from embedq.broker.dispositions import ACK, RELEASED, Disposition
from embedq.ipc import protocol
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.progress import Progress, ProgressTable, decode_words, read_slots
from tests.ipc.told import queue, wire_lease

OLD, NEW = 2, 17


class Client(RemoteEngine):
    """An unconnected client with one lease from epoch 1."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "q.db", find=lambda: None)
        self._progress = self.marks = ProgressTable.create(folder, self.token, 4)
        self.marks.rewrite(1)
        self._epoch = 1
        (self.lease,) = self.held_leases.add(queue().groups[0], [wire_lease(OLD)], 0.0)
        self.started(self.lease)

    def meets_the_next_host(self) -> None:
        """Simulate a handshake that changes the lease's counter."""
        self.held_leases.present()
        self._on_welcome(protocol.Welcome(1, 2, 1, 1, bytes(16), 0, [(0, NEW)], 4))


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    made = Client(tmp_path)
    yield made
    made.close()


@pytest.mark.parametrize("moment", ["apply_tokens", "progress_words"])
def test_outcome_recorded_during_a_reconnect_uses_the_new_counter(
    client: Client, moment: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    named = getattr(client.held_leases, moment)
    handler = threading.Thread(target=client.ended, args=([(client.lease, ACK)],))

    def while_it_ends(*arguments: object) -> object:
        found = named(*arguments)
        handler.start()
        handler.join(0.05)
        return found

    monkeypatch.setattr(client.held_leases, moment, while_it_ends)
    client.meets_the_next_host()
    handler.join()
    assert decode_words(read_slots(client.marks.path)) == {NEW: Progress.DONE}


@pytest.mark.parametrize("ending", [ACK, RELEASED])
def test_stale_lease_does_not_overwrite_a_reassigned_slot(
    client: Client, ending: Disposition
) -> None:
    told = msgspec.structs.replace(wire_lease(NEW, 2), mark=client.lease.slot)
    (other,) = client.held_leases.add(queue().groups[0], [told], 0.0)
    client.started(other)
    client.ended([(client.lease, ending)])
    assert decode_words(read_slots(client.marks.path)) == {NEW: Progress.STARTED}
    client.ended([(other, ACK)])
    assert decode_words(read_slots(client.marks.path)) == {NEW: Progress.DONE}
