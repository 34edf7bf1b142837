"""Operations on the stored redaction rules."""

from __future__ import annotations

import msgspec

from embedq.storage.ops.base import Op, Transaction


class AddRedactionRules(Op, msgspec.Struct):
    """Store the pairs of kind and rule that are not stored yet."""

    rules: list[tuple[str, str]]

    def execute(self, tx: Transaction) -> None:
        for rule in self.rules:
            tx.execute(
                "INSERT INTO redaction(kind,rule) SELECT ?,? "
                "EXCEPT SELECT kind,rule FROM redaction",
                rule,
            )


class ClearRedactionRules(Op, msgspec.Struct):
    """Delete all rules."""

    def execute(self, tx: Transaction) -> None:
        tx.execute("DELETE FROM redaction")
