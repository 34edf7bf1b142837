"""Database connection cleanup around handlers, equivalent to Django's around requests."""

import traceback
from typing import Any

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import connections


class ConnectionCleanup:
    """An `around_handler` context manager for both `def` and `async def` handlers."""

    def __enter__(self) -> None:
        _close_old_connections()

    def __exit__(self, *_: object) -> None:
        _close_old_connections()

    async def __aenter__(self) -> None:
        # As in an ASGI request, the handler's ORM calls get their own thread and connections.
        self._context = ThreadSensitiveContext()
        await self._context.__aenter__()  # type: ignore[no-untyped-call]

    async def __aexit__(self, *exception: object) -> None:
        try:
            await sync_to_async(_close_connections)()
        finally:
            await self._context.__aexit__(*exception)  # type: ignore[no-untyped-call]


def _idle_connections() -> list[Any]:
    # In a TestCase, the handler runs inside the test's transaction, which must stay open.
    return [each for each in connections.all(initialized_only=True) if not each.in_atomic_block]


def _close_old_connections() -> None:
    for connection in _idle_connections():
        connection.queries_log.clear()
        try:
            connection.close_if_unusable_or_obsolete()
        except RuntimeError as error:
            # pytest-django raises it in a test that may not use the database.
            frame, _ = list(traceback.walk_tb(error.__traceback__))[-1]
            if frame.f_globals.get("__package__") != "pytest_django":
                raise


def _close_connections() -> None:
    for connection in _idle_connections():
        connection.close()
