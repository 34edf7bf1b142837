"""The operation on the dashboard sessions that were signed out."""

from __future__ import annotations

import msgspec

from embedq.storage import statements as sql
from embedq.storage.ops.base import Op, Transaction


class AddSignOut(Op, msgspec.Struct):
    """Record a session, and delete those that were issued before `expired_before`.

    Both times are from the dashboard's clock, which decides whether a session has expired.
    """

    session: str
    issued: int
    expired_before: int

    def execute(self, tx: Transaction) -> None:
        tx.execute(sql.SIGN_OUTS_DELETE, (self.expired_before,))
        tx.execute(sql.META_ADD, (sql.SIGNED_OUT + self.session, self.issued))
