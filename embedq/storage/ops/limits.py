"""Operations on a group's limits and rate usage."""

from __future__ import annotations

import msgspec

from embedq.storage.dialect import RATE_USAGE_KEY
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
