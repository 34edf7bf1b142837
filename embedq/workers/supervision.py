"""Restart the main function of a background thread after an unexpected exception."""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

_log = logging.getLogger("embedq.workers")

MIN_BACKOFF_S: Final = 0.05
MAX_BACKOFF_S: Final = 5.0


def run_with_restart(function: Callable[[], object]) -> None:
    """Call `function` until it returns normally, logging each exception and backing off."""
    delay = MIN_BACKOFF_S
    while True:
        started = time.perf_counter()
        try:
            function()
        except BaseException:  # noqa: BLE001 - a dead thread would stall consumers silently
            with suppress(Exception):  # Logging can fail too when memory is exhausted.
                _log.exception("thread %s failed; restarting", threading.current_thread().name)
        else:
            return
        if time.perf_counter() - started > MAX_BACKOFF_S:
            delay = MIN_BACKOFF_S
        time.sleep(delay)
        delay = min(2 * delay, MAX_BACKOFF_S)


def supervised_thread(function: Callable[[], object], name: str) -> threading.Thread:
    """Return an unstarted daemon thread that runs `function` under `run_with_restart`."""
    return threading.Thread(target=run_with_restart, args=(function,), name=name, daemon=True)
