"""Simulated work, whose duration gives other calls the chance to overlap."""

import asyncio
import time

from tests.processes import TIMEOUT_S

_CALL_S = 0.005


def call_api():
    time.sleep(_CALL_S)


async def acall_api():
    await asyncio.sleep(_CALL_S)


def serve_until_killed():
    time.sleep(TIMEOUT_S)
