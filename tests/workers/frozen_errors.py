"""Job functions that raise a frozen dataclass, and the check of their failure."""

import asyncio
from dataclasses import dataclass

import pytest

import embedq
from embedq import RetryPolicy
from tests.processes import TIMEOUT_S


@dataclass(frozen=True)
class Declined(Exception):
    order: int


def decline():
    raise Declined(7)


async def adecline():
    decline()


def in_step():
    embedq.current_job().step("charge", decline)


async def in_async_step():
    await embedq.current_job().astep("charge", adecline)


def in_step_on_another_loop():
    asyncio.run(in_async_step())


FUNCTIONS = [in_async_step, in_step, in_step_on_another_loop, decline, adecline]
GIVES_UP = RetryPolicy(max_attempts=2, base=0, cap=0, give_up_on=Declined)


def check_failure(handle):
    with pytest.raises(embedq.JobFailed):
        handle.result(TIMEOUT_S)
    status = handle.status()
    assert (status.attempts, status.error.type.rpartition(".")[2]) == (1, "Declined")
    assert "raise Declined" in status.error.traceback
    assert "contextlib" not in status.error.traceback
    assert "FrozenInstanceError" not in status.error.traceback
