"""RPC methods for callers that wait for consumers."""

from __future__ import annotations

from embedq.broker.producer_admin.base import AdminBase
from embedq.broker.state import Waiter
from embedq.broker.waiting.idle import IdleState, IdleWait, Target


class WaitingAdmin(AdminBase):
    """Waits until queues are idle, and explains why a put is blocked."""

    def wait_idle(self, targets: list[Target] | None, timeout: float, retries: bool) -> IdleState:  # noqa: FBT001
        """Wait up to `timeout` seconds until the targets have no work. See `join.join`."""
        return IdleWait(self._engine, targets, timeout, Waiter(), retries=retries).run()

    async def _async_wait_idle(
        self,
        targets: list[Target] | None,
        timeout: float,
        retries: bool,  # noqa: FBT001
    ) -> IdleState:
        from embedq.broker import aio  # noqa: PLC0415  # loads asyncio

        return await aio.await_idle(self._engine, targets, timeout, retries=retries)

    def put_blockers(self, queues: list[str], caller: Target | None) -> list[str]:
        """Return why no consumer can free space for a put. `caller` is the group that puts."""
        from embedq.broker.waiting import stalls  # noqa: PLC0415  # lazy import

        return [
            x for q in queues for x in stalls.put_blockers(self._engine, self._queue(q), caller)
        ]
