"""Operations on limits, quotas and rate usage."""

from __future__ import annotations

import msgspec

from embedq.storage.dialect import RATE_USAGE_KEY, replace
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read.limits import QUOTA_GROUP, Usage

_SAVE_QUOTA = replace("quota", "name,key", "name,key,declared,overrides")
#: Uses rate_usage_hold.
END_HOLD = (
    f'DELETE FROM rate_usage WHERE "window"=? AND grp={QUOTA_GROUP} '
    """AND substr("window",length("window")-7)=',"hold"]'"""
)


class SaveLimits(Op, msgspec.Struct):
    """Store a group's encoded limits, or delete them if `limits` is None."""

    group: int
    limits: str | None

    def execute(self, tx: Transaction) -> None:
        tx.execute("UPDATE consumer_group SET limits=? WHERE id=?", (self.limits, self.group))


class SaveQuota(Op, msgspec.Struct):
    """Store the encoded values of a quota or one of its keys, or delete them if there are none."""

    name: str
    key: str
    declared: str | None
    overrides: str | None

    def execute(self, tx: Transaction) -> None:
        if self.declared is None and self.overrides is None:
            tx.execute("DELETE FROM quota WHERE name=? AND key=?", (self.name, self.key))
        else:
            tx.execute(_SAVE_QUOTA, (self.name, self.key, self.declared, self.overrides or "{}"))


class EndHold(Op, msgspec.Struct):
    """Delete the holds of a quota or one of its keys."""

    window: str

    def execute(self, tx: Transaction) -> None:
        tx.execute(END_HOLD, (self.window,))


class RecordUsage(Op, msgspec.Struct):
    """Add to the rate usage of a group, or of the quotas."""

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
