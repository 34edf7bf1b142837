"""The operation that stores the declarations of failure handlers."""

from __future__ import annotations

from typing import Final

import msgspec

from embedq.storage.dialect import replace
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read.failure_handlers import FailureHandler

_COLUMNS: Final = "job,handler,module,queue,message,removed"
_SAVE: Final = replace("failure_handler", "job,handler", _COLUMNS)
_ADD: Final = (
    f"INSERT INTO failure_handler({_COLUMNS}) VALUES (?,?,?,?,?,?) ON CONFLICT DO NOTHING"
)


class SaveFailureHandlers(Op, msgspec.Struct):
    """Mark the `removed` handlers and add the `declared` ones, or `overwrite` their rows."""

    declared: list[FailureHandler]
    removed: list[FailureHandler]
    overwrite: bool

    def execute(self, tx: Transaction) -> None:
        for each in self.removed:
            key = (each.job, each.handler)
            tx.execute("UPDATE failure_handler SET removed=1 WHERE job=? AND handler=?", key)
        for each in self.declared:
            message = msgspec.msgpack.encode(each.message)
            values = (each.job, each.handler, each.module, each.queue, message, 0)
            tx.execute(_SAVE if self.overwrite else _ADD, values)
