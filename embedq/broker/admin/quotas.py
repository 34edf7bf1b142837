"""RPC methods for quotas."""

from __future__ import annotations

from embedq.broker.limits import quota_changes, quota_status
from embedq.broker.limits.options import QuotaValues
from embedq.broker.producer_admin.base import AdminBase, recorded


class QuotaAdmin(AdminBase):
    """Declares, overrides and lists quotas."""

    def quota_declare(self, name: str, values: QuotaValues) -> None:
        """Store the declared values of a quota, unless it has any. Only workers replace them."""
        quota_changes.declare_missing(self._engine, name, values)

    @recorded
    def quota_set(self, name: str, key: str | None, values: QuotaValues, by: str = "api") -> None:
        """Override values of a quota, or the `rate` and `concurrency` of one of its keys."""
        quota_changes.set_values(self._engine, name, key, values, by)

    @recorded
    def quota_reset(self, name: str, key: str | None, fields: list[str], by: str = "api") -> None:
        """Undo `quota_set` for some fields, or for all if `fields` is empty."""
        quota_changes.reset_values(self._engine, name, key, fields, by)

    @recorded
    def quota_hold(self, name: str, key: str | None, seconds: float, by: str = "api") -> None:
        """Start no message of a quota or of one of its keys for at least a time. 0 ends that."""
        quota_changes.hold(self._engine, name, key, seconds, by)

    def quota_list(self, query: quota_status.QuotaQuery) -> list[quota_status.QuotaStatus]:
        """Return the status of the selected quotas, in name order."""
        return quota_status.host_statuses(self._engine, query)
