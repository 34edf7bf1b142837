"""Application hooks for worker start, worker stop and each handler call."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from typing import Any, TypeVar

from embedq.errors import InvalidOption, short_repr
from embedq.workers.signature import inspect_signature, is_async

_log = logging.getLogger("embedq.workers")

Hook = Callable[[], Any]
_HookT = TypeVar("_HookT", bound=Hook)


class Hooks:
    """The hooks of one broker. Registering the same function again has no effect."""

    def __init__(self) -> None:
        #: "module:function" names that a worker process calls before it imports its handler.
        self.worker_setup: list[str] = []
        #: Maps each `around_handler` hook to a function that returns its context manager.
        self.around: dict[Hook, Hook] = {}
        self._start: list[Hook] = []
        self._stop: list[Hook] = []

    def on_worker_start(self, hook: _HookT) -> _HookT:
        """Register a function that each process calls before its first handler."""
        _check_hook("on_worker_start", hook)
        if hook not in self._start:
            self._start.append(hook)
        return hook

    def on_worker_stop(self, hook: _HookT) -> _HookT:
        """Register a function that each process calls after its last handler."""
        _check_hook("on_worker_stop", hook)
        if hook not in self._stop:
            self._stop.append(hook)
        return hook

    def around_handler(self, hook: _HookT) -> _HookT:
        """Register a context manager factory, or a generator function that yields once."""
        _check_hook("around_handler", hook, may_yield=True)
        factory: Hook = hook
        if inspect.isgeneratorfunction(factory):
            factory = contextmanager(factory)
        elif inspect.isasyncgenfunction(factory):
            factory = asynccontextmanager(factory)
        self.around = {**self.around, hook: factory}  # Running handlers iterate over the old dict.
        return hook

    def run_start(self) -> None:
        """Call the start hooks in registration order. Exceptions propagate."""
        for hook in self._start:
            hook()

    def run_stop(self) -> None:
        """Call the stop hooks in reverse order, logging their exceptions."""
        for hook in reversed(self._stop):
            try:
                hook()
            except Exception:  # noqa: BLE001 - shutdown must continue
                _log.exception("on_worker_stop hook %r failed", hook)

    def call(self, handler: Callable[..., object], *arguments: object) -> object:
        """Call a `def` handler inside the synchronous `around_handler` hooks."""
        result = None
        with ExitStack() as stack:
            for factory in self.around.values():
                manager = factory()
                if hasattr(manager, "__enter__") or not hasattr(manager, "__aenter__"):
                    stack.enter_context(manager)
            result = handler(*arguments)
        return result  # noqa: RET504 - a hook may suppress the handler's exception

    async def acall(self, handler: Callable[..., Any], *arguments: object) -> object:
        """Await an `async def` handler inside all `around_handler` hooks."""
        result: object = None
        async with AsyncExitStack() as stack:
            for factory in self.around.values():
                manager = factory()
                if hasattr(manager, "__aenter__"):
                    await stack.enter_async_context(manager)
                else:
                    stack.enter_context(manager)
            result = await handler(*arguments)
        return result  # noqa: RET504


def _check_hook(name: str, hook: Hook, *, may_yield: bool = False) -> None:
    yields = inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook)
    if not _takes_no_arguments(hook) or is_async(hook) or (yields and not may_yield):
        expected = "yields once or returns a context manager" if may_yield else "is a plain def"
        raise InvalidOption(
            f"{name} expects a function that takes no arguments and {expected}, "
            f"got {short_repr(hook)}",
            hint=f"write `@broker.{name}` above `def hook():`",
            argument="hook",
        )


def _takes_no_arguments(hook: Hook) -> bool:
    try:
        inspect_signature(hook).bind()
    except TypeError:
        return False
    except ValueError:  # Some built-in functions have no signature.
        pass
    return True
