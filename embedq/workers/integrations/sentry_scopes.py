"""Give each handler call its own Sentry scopes, so that its user and tags reach no other event."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import ModuleType

from embedq.support.imports import imported_module
from embedq.workers.hooks.hooks import PreserveError


class SentryScopes:
    """Copies of the current scopes, for one handler call and the log records of its outcome."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module
        self._isolation = module.Scope.get_isolation_scope().fork()
        self._current = module.Scope.get_current_scope().fork()

    def call(self, handler: Callable[..., object], *arguments: object) -> object:
        """Call a `def` handler in these scopes."""
        isolation = self._module.use_isolation_scope(self._isolation)
        with PreserveError(isolation), PreserveError(self._module.use_scope(self._current)):
            return handler(*arguments)

    async def acall(self, handler: Callable[..., Awaitable[object]], *arguments: object) -> object:
        """Await an `async def` handler in these scopes."""
        isolation = self._module.use_isolation_scope(self._isolation)
        with PreserveError(isolation), PreserveError(self._module.use_scope(self._current)):
            return await handler(*arguments)


def fork_scopes() -> SentryScopes | None:
    """Return new scopes if the application has initialized Sentry's SDK 2.0 or later."""
    module = imported_module("sentry_sdk.scope")
    if hasattr(module, "use_isolation_scope") and module.Scope.get_client().is_active():
        return SentryScopes(module)
    return None
