"""RPC methods for the web dashboard."""

from __future__ import annotations

from embedq.broker.core import StoreOnlyTask
from embedq.broker.producer_admin.base import AdminBase
from embedq.storage.ops import sign_outs


class DashboardAdmin(AdminBase):
    """Stores the state that the processes of a dashboard share."""

    def sign_out_add(self, session: str, issued: int, expired_before: int) -> None:
        """Record that a session of the dashboard was signed out. See `AddSignOut`."""
        op = sign_outs.AddSignOut(session, issued, expired_before)
        self._engine.writer.run(StoreOnlyTask(op))
