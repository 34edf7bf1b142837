"""ASGI lifespan integration: run a broker for the lifetime of an application."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Any

from embedq.workers.shutdown import Signals

if TYPE_CHECKING:
    from embedq.workers.manager import ConsumerManager

#: Drains and closes a broker. Its argument is called with the consumer manager before the drain.
Shutdown = Callable[[Callable[["ConsumerManager"], object]], Awaitable[None]]


def make_lifespan(
    broker: AbstractAsyncContextManager[object], shutdown: Shutdown
) -> Callable[[Any], AbstractAsyncContextManager[Mapping[str, Any]]]:
    """Return a lifespan that runs the broker and exposes it as `request.state.broker`.

    The server has already handled the first signal when shutdown begins, so any further SIGTERM
    or SIGINT ends the grace period. Cancellation by the server has the same effect.
    """

    @asynccontextmanager
    async def lifespan(_application: Any) -> AsyncIterator[Mapping[str, Any]]:  # noqa: ANN401
        await broker.__aenter__()
        cancelled = False
        try:
            yield {"broker": broker}
        except asyncio.CancelledError:
            cancelled = True
            raise
        finally:
            await _drain(shutdown, cancelled=cancelled)

    return lifespan


async def _drain(shutdown: Shutdown, *, cancelled: bool) -> None:
    loop = asyncio.get_running_loop()
    draining: list[ConsumerManager] = []

    def end_grace() -> None:
        for consumers in draining:
            consumers.end_grace_period()

    def on_drain(consumers: ConsumerManager) -> None:
        draining.append(consumers)
        if cancelled:
            end_grace()

    with Signals(lambda: loop.call_soon_threadsafe(end_grace)):
        await shutdown(on_drain)
