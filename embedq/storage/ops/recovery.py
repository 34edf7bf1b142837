"""Operations that record which parts of the recovery from a crash are still pending."""

from __future__ import annotations

import msgspec

from embedq.storage import statements as sql
from embedq.storage.ops.base import Op, Transaction


class MarkUnreported(Op, msgspec.Struct):
    """Record whether the events of an interrupted attempt have yet to be emitted."""

    group: int
    seq: int
    attempt: int
    is_pending: bool = True

    def execute(self, tx: Transaction) -> None:
        key = f"{sql.UNREPORTED}{self.group}:{self.seq}:{self.attempt}"
        if self.is_pending:
            tx.execute(sql.META_SET, (key, 1))
        else:
            tx.execute(sql.META_DELETE, (key,))


class MarkVerified(Op, msgspec.Struct):
    """Record that the file was found intact in the boot with the checksum `boot`."""

    boot: int

    def execute(self, tx: Transaction) -> None:
        tx.execute(sql.META_SET, (sql.INTACT_IN_BOOT, self.boot))
