"""Work outside steps for jobs in tests. A test that needs an order uses an event instead."""

import asyncio


async def work_for(seconds):
    """Await a timer of asyncio, which the scheduler of a job must recognize."""
    await asyncio.sleep(seconds)
