"""A job for each pool that runs until a file exists. EMBEDQ_PATH selects the database."""

import os
from pathlib import Path

from embedq import Broker
from tests.polling import async_wait_until, wait_until

broker = Broker()
POOL = os.environ["WATCHED_POOL"]


def wait_for_file(path: str | None) -> None:
    if path is not None:
        wait_until(Path(path).exists)


async def await_file(path: str | None) -> None:
    if path is not None:
        await async_wait_until(Path(path).exists)


if POOL == "async":
    job = broker.job(await_file, name="wait", concurrency=1)
else:
    job = broker.job(wait_for_file, name="wait", concurrency=1, pool=POOL)
