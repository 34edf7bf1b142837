"""Operations on the step history of jobs, which is kept as long as their delivery history."""

from __future__ import annotations

from typing import Final

import msgspec

from embedq.storage.dialect import exists
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.statements import placeholders

_OPEN_DELIVERY: Final = "FROM delivery WHERE seq=:seq AND grp=:grp AND ended IS NULL"
#: Runs that earlier attempts did not finish also have no end time.
_CURRENT_RUN: Final = (
    "seq=:seq AND name=:name AND ended IS NULL "
    "AND (grp,attempt) IN (SELECT grp,attempt FROM delivery WHERE seq=:seq AND ended IS NULL)"
)
_EXPIRED_RUNS: Final = (
    "seq=:seq AND name=:name AND started<:cutoff AND id<=(SELECT id FROM step_run "
    "WHERE seq=:seq AND name=:name ORDER BY id DESC LIMIT 1 OFFSET :kept)"
)


class StartStep(Op, msgspec.Struct):
    """Record that a job's current attempt has started a step.

    An unfinished run of that step in the same attempt is replaced, so this can be repeated.
    Its runs beyond `attempts_kept` are deleted once the retention period has passed.
    """

    group: int
    seq: int
    name: str
    started: int

    def execute(self, tx: Transaction) -> None:
        values = {"grp": self.group, "seq": self.seq, "name": self.name, "now": self.started}
        tx.execute(f"DELETE FROM step_run WHERE {_CURRENT_RUN}", values)
        cutoff = self.started - tx.catalogue.retain_ms(self.group)
        limits = {"cutoff": cutoff, "kept": tx.attempts_kept}
        tx.execute(f"DELETE FROM step_run WHERE {_EXPIRED_RUNS}", values | limits)
        tx.execute(
            "INSERT INTO step_run(seq,grp,attempt,name,started) "
            f"SELECT seq,grp,attempt,:name,:now {_OPEN_DELIVERY}",
            values,
        )


class EndStep(Op, msgspec.Struct):
    """Record the end of a step that the job's current attempt has started, if there is one."""

    seq: int
    name: str
    ended: int
    failed: bool

    def execute(self, tx: Transaction) -> None:
        tx.execute(
            f"UPDATE step_run SET ended=:ended,failed=:failed WHERE {_CURRENT_RUN}",
            msgspec.structs.asdict(self),
        )


def delete_orphaned_step_runs(tx: Transaction, seqs: list[int]) -> None:
    """Delete the step runs of those `seqs` whose message no longer exists."""
    tx.execute(
        f"DELETE FROM step_run WHERE seq IN ({placeholders(len(seqs))}) "
        f"AND NOT {exists('msg WHERE msg.seq=step_run.seq')}",
        seqs,
    )
