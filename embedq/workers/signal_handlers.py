"""Install and remove signal handlers that forked children do not inherit."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from embedq.platform.processes import register_at_fork
from embedq.platform.signals import Mask, block, restore_mask

Handler = Callable[[int, FrameType | None], Any]


#: Maps each (signal, handler) that embedq has installed to the handler it replaced.
_installed: dict[tuple[signal.Signals, Handler], Any] = {}
#: The signal mask of each thread that is currently forking.
_masks_before_fork: dict[int, Mask] = {}


def install_handler(number: signal.Signals, handler: Handler) -> None:
    """Install a signal handler that forked children do not inherit.

    A child that inherited it would survive SIGTERM, which hangs `multiprocessing.Pool.terminate`.
    """
    _installed[number, handler] = signal.getsignal(number) or signal.SIG_DFL
    signal.signal(number, handler)


def uninstall_handler(number: signal.Signals, handler: Handler) -> None:
    """Restore the handler that `handler` replaced, unless the application has installed one."""
    previous = _installed.get((number, handler))
    if previous is not None and signal.getsignal(number) == handler:
        signal.signal(number, previous)
    _installed.pop((number, handler), None)
    for key, replaced in list(_installed.items()):  # Coroutines uninstall in any order.
        if key[0] == number and replaced == handler:
            _installed[key] = previous


def _block_signals() -> None:
    # Python discards signals that reach a new child before its fork hooks have run.
    if _installed:
        numbers = {number for number, _ in list(_installed)}
        _masks_before_fork[threading.get_ident()] = block(numbers)


def _unblock_signals() -> None:
    mask = _masks_before_fork.pop(threading.get_ident(), None)
    if mask is not None:
        restore_mask(mask)


def _restore_handlers() -> None:
    try:
        while _installed:
            (number, handler), previous = _installed.popitem()
            if signal.getsignal(number) == handler:
                signal.signal(number, previous)
    finally:
        _unblock_signals()


register_at_fork(
    before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_restore_handlers
)
