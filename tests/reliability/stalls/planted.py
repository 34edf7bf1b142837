"""Faults that the stall tests must detect."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import embedq
from tests.reliability.stalls.journal import Journal


def lose_puts() -> None:
    """Confirm each put without storing it."""
    embedq.Queue.put = lambda *_: None


def double_puts() -> None:
    """Store each put twice."""
    put = embedq.Queue.put
    embedq.Queue.put = lambda queue, body: (put(queue, body), put(queue, body))


def fail_puts() -> None:
    """Raise an error after each put."""
    put = embedq.Queue.put

    def put_and_fail(queue, body):
        put(queue, body)
        raise embedq.NoHost("planted fault")

    embedq.Queue.put = put_and_fail


def repeat_steps() -> None:
    """Run the function of each step twice."""
    step = embedq.step

    def step_twice(name, function, *arguments):
        function(*arguments)
        return step(name, function, *arguments)

    embedq.step = step_twice


def abort_after_stall() -> None:
    """Abort the process when the stall ends."""

    def abort() -> None:
        while not Journal(Path()).find("resuming"):
            time.sleep(0.05)
        os.abort()

    threading.Thread(target=abort, daemon=True).start()


#: The role that each fault affects, and the function that plants it.
FAULTS = {
    "lose-puts": ("client", lose_puts),
    "double-puts": ("client", double_puts),
    "fail-puts": ("client", fail_puts),
    "repeat-steps": ("client", repeat_steps),
    "abort-host": ("host", abort_after_stall),
}


def plant(fault: str, role: str) -> None:
    """Apply a fault to this process if it has the fault's role. An empty name does nothing."""
    if fault:
        affected_role, apply = FAULTS[fault]
        if role == affected_role:
            apply()
