"""Read-only snapshots of a PostgreSQL store."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from embedq.storage.database import ServerError
from embedq.storage.postgres.connection import PostgresConnection

T = TypeVar("T")

BEGIN_SNAPSHOT: Final = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
_MAX_IDLE: Final = 4


class ConnectionPool:
    """A thread-safe pool of connections. Methods raise the errors of `PostgresConnection`."""

    def __init__(self, connect: Callable[[], PostgresConnection]) -> None:
        self._connect = connect
        # deque.append and deque.pop are atomic, so no lock is needed.
        self._idle: deque[PostgresConnection] = deque()
        self._busy: set[PostgresConnection] = set()
        self._closed = False

    def read(self, query: Callable[[PostgresConnection], T]) -> T:
        """Run `query` on one snapshot, possibly more than once, and return its result."""

        def in_snapshot(connection: PostgresConnection) -> T:
            connection.execute(BEGIN_SNAPSHOT)
            result = query(connection)
            connection.end_snapshot()
            return result

        return self.run(in_snapshot)

    def run(self, work: Callable[[PostgresConnection], T]) -> T:
        """Call `work` with a connection, and again with a new one if an idle one has ended."""
        try:
            connection = self._idle.pop()
        except IndexError:
            pass
        else:
            try:
                return self._run_on(connection, work)
            except ServerError as error:
                if error is not connection.failure or self._closed:
                    raise
        return self._run_on(self._connect(), work)

    def _run_on(
        self, connection: PostgresConnection, work: Callable[[PostgresConnection], T]
    ) -> T:
        try:
            self._busy.add(connection)
            result = work(connection)
        except BaseException:
            connection.close()
            raise
        finally:
            self._busy.discard(connection)
        self._idle.append(connection)
        self._keep(0 if self._closed else _MAX_IDLE)
        return result

    def close_idle(self) -> None:
        """Close the connections that are not in use."""
        self._keep(0)

    def _keep(self, count: int) -> None:
        with suppress(IndexError):
            while len(self._idle) > count:
                self._idle.popleft().close()

    def close(self) -> None:
        """Close the idle connections, and make the queries that wait for the server fail."""
        self._closed = True
        for connection in list(self._busy):
            connection.abandon("the store was closed")
        self._keep(0)
