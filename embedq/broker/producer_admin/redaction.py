"""RPC methods for the stored redaction rules."""

from __future__ import annotations

from embedq.broker.core import StoreOnlyTask
from embedq.broker.producer_admin.base import AdminBase, recorded
from embedq.broker.recovery.call_records import commit_recorded
from embedq.storage.ops.redaction import AddRedactionRules, ClearRedactionRules


class RedactionAdmin(AdminBase):
    """Reads and changes the rules that hide secrets."""

    def redaction_rules(self) -> list[tuple[str, str]]:
        """Return the stored redaction rules."""
        return self._engine.reader.redaction_rules()

    @recorded
    def redaction_add(self, rules: list[tuple[str, str]]) -> None:
        """Store redaction rules in addition to those of other processes and earlier runs."""
        if not set(self.redaction_rules()).issuperset(rules):
            commit_recorded(self._engine, StoreOnlyTask(AddRedactionRules(rules)))

    @recorded
    def redaction_clear(self) -> None:
        """Delete the stored redaction rules."""
        commit_recorded(self._engine, StoreOnlyTask(ClearRedactionRules()))
