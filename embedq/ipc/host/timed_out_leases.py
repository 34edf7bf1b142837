"""Passes the leases of an abandoned call from a host that closes to the hosts that follow it.

The closing host writes the call's outcomes to a file, and its process locks an empty progress
table of the same name while the call runs. Each later host keeps the leases until that table is
unlocked, and then commits the outcomes. None of this needs the server or its event loop.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from embedq.broker.claims.leases import RecoveredLeases
from embedq.broker.dispositions import Released
from embedq.broker.engine import Engine
from embedq.broker.recovery.lease_recovery import PresentedLease, ReissueTask
from embedq.broker.settlement.settle import SettlePairs
from embedq.errors import EmbedqError
from embedq.ipc import runtime_dir
from embedq.ipc.progress.table import OUTCOMES_SUFFIX, SUFFIX, ProgressTable, is_alive
from embedq.ipc.protocol import WireDisposition, disposition_from_wire, disposition_to_wire

#: Seconds between the checks of whether the call has ended.
_POLL_S: Final = 0.1


class _Outcomes(msgspec.Struct):
    """The outcomes of one call, and the host and session that issued its leases."""

    epoch: int
    by_session: dict[int, list[WireDisposition]]


def leave(engine: Engine, pairs: SettlePairs) -> Callable[[], None]:
    """Record a running call, and return the function that reports its end.

    The engine must then close without releasing the leases. Raises OSError or EmbedqError.
    """
    outcomes = _Outcomes(engine.store.epoch, {})
    for lease, disposition in pairs:
        wire = disposition_to_wire(lease, disposition, engine.redact)
        outcomes.by_session.setdefault(lease.session or engine.session, []).append(wire)
    table = ProgressTable.create(runtime_dir.create_progress_dir(engine.path), os.urandom(16), 1)
    try:
        table.path.with_suffix(OUTCOMES_SUFFIX).write_bytes(msgspec.msgpack.encode(outcomes))
    except BaseException:
        table.close()
        raise
    return table.close


def adopt(engine: Engine, path: Path) -> Callable[[], None]:
    """Take over the leases in a file of `leave`. Call it before any other recovery.

    Returns the function that commits the outcomes, at once or when the call has ended.
    """
    try:
        outcomes = msgspec.msgpack.decode(path.read_bytes(), type=_Outcomes)
    except msgspec.DecodeError:  # After a power loss, the attempt counts as a crash.
        outcomes = _Outcomes(0, {})
    return partial(_finish, engine, path, _reissue(engine, outcomes))


def _finish(engine: Engine, path: Path, pairs: SettlePairs) -> None:
    with suppress(OSError, EmbedqError):  # The thread tries again.
        if _finish_if_ended(engine, path, pairs):
            return
    wait = partial(_wait, engine, path, pairs)
    with suppress(RuntimeError):  # The interpreter is exiting, so the next host waits instead.
        threading.Thread(target=wait, name="embedq-adopted", daemon=True).start()


def _reissue(engine: Engine, outcomes: _Outcomes) -> SettlePairs:
    """Restore the leases that are still open. As recovered leases, they survive this host too."""
    recovered = engine.recovered_leases = engine.recovered_leases or RecoveredLeases({})
    pairs = []
    for session, wires in outcomes.by_session.items():
        leases = [
            PresentedLease(each.group, each.seq, each.counter, lambda: True) for each in wires
        ]
        task = ReissueTask(engine, recovered, session, outcomes.epoch, leases)
        engine.writer.run(task)
        for position, lease in task.leases.items():
            lease.times = wires[position].times
            pairs.append((lease, disposition_from_wire(wires[position])))
    with engine.writer.entry, engine.writer.lock:
        for lease, disposition in pairs:
            if not isinstance(disposition, Released):  # A drain has abandoned that call.
                lease.group.timed_out |= {lease}
    return pairs


def _finish_if_ended(engine: Engine, path: Path, pairs: SettlePairs) -> bool:
    """Commit the outcomes unless the call still runs. A forced cancellation ends its lease."""
    if any(lease.is_held for lease, _ in pairs) and is_alive(path.with_suffix(SUFFIX)):
        return False
    engine.settle(pairs)
    runtime_dir.remove(path)
    return True


def _wait(engine: Engine, path: Path, pairs: SettlePairs) -> None:
    while engine.store.stopped is None:
        with suppress(OSError, EmbedqError):  # A full disk or a lack of descriptors can pass.
            if _finish_if_ended(engine, path, pairs):
                return
        time.sleep(_POLL_S)
