"""`async_variant` runs a method in another thread."""

from __future__ import annotations

import asyncio
import threading

import pytest

from embedq.broker.async_variant import async_variant


class Service:
    def __init__(self) -> None:
        self.gate = threading.Event()
        self.done = threading.Event()

    def work(self, number: int, *, more: int = 0) -> tuple[int, int]:
        """Work."""
        return number + more, threading.get_ident()

    def slow(self) -> None:
        """Wait."""
        self.gate.wait(20)
        self.done.set()

    def fails(self) -> None:
        """Raise."""
        raise ValueError("no")

    awork = async_variant(work)
    aslow = async_variant(slow)
    afails = async_variant(fails)


def test_result_and_exception_are_passed_through() -> None:
    async def main() -> None:
        service = Service()
        number, thread = await service.awork(3, more=4)
        assert number == 7
        assert thread != threading.get_ident()
        with pytest.raises(ValueError, match="no"):
            await service.afails()

    asyncio.run(main())
    assert Service.awork.__name__ == "awork"
    assert Service.awork.__qualname__ == "Service.awork"
    assert "`work`" in str(Service.awork.__doc__)


def test_method_completes_after_cancellation() -> None:
    async def main() -> None:
        service = Service()
        task = asyncio.create_task(service.aslow())
        await asyncio.wait([task], timeout=0.01)
        task.cancel()
        await asyncio.wait([task])
        assert not service.done.is_set()
        service.gate.set()
        assert await asyncio.to_thread(service.done.wait, 20)

    asyncio.run(main())
