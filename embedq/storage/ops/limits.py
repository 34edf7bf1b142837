"""Operations on a group's limits and rate usage."""

from __future__ import annotations

import msgspec

from embedq.storage.dialect import RATE_USAGE_KEY, lookup
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read.limits import Usage


class SaveLimits(Op, msgspec.Struct):
    """Store a group's encoded limits, or delete them if `limits` is None."""

    group: int
    limits: str | None

    def execute(self, tx: Transaction) -> None:
        tx.execute("UPDATE consumer_group SET limits=? WHERE id=?", (self.limits, self.group))


class RecordUsage(Op, msgspec.Struct):
    """Add to the rate usage of a group."""

    group: int
    usage: list[Usage]

    def execute(self, tx: Transaction) -> None:
        for usage in self.usage:
            tx.execute(
                'INSERT INTO rate_usage(grp,"window",deliveries,expires) VALUES (?,?,?,?) '
                f"ON CONFLICT({RATE_USAGE_KEY}) "
                "DO UPDATE SET deliveries=rate_usage.deliveries+excluded.deliveries",
                (self.group, *usage),
            )


class PruneUsage(Op, msgspec.Struct):
    """Delete up to `limit` rows of rate usage that expired by `now`. Result: `removed`."""

    now: int
    limit: int
    removed: int = 0

    def execute(self, tx: Transaction) -> None:
        expired = tx.execute(
            'SELECT grp,expires,"window" FROM consumer_group g '
            f"{lookup('rate_usage', 'grp=g.id AND expires<=?')} LIMIT ?",
            (self.now, self.limit),
        ).fetchall()
        tx.connection.executemany(
            'DELETE FROM rate_usage WHERE grp=? AND expires=? AND "window"=?', expired
        )
        self.removed = len(expired)
