"""Read-only access to a PostgreSQL store, without becoming its host."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, cast

from embedq.clock import Clock, SystemClock
from embedq.envelope.ids import MessageIds
from embedq.envelope.lifecycle import Outcome
from embedq.errors import InvalidOption
from embedq.storage import statements as sql
from embedq.storage.database import Connection, translate_server_errors
from embedq.storage.postgres import election, schema
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.legacy import emulate_current_format, with_views
from embedq.storage.postgres.readers import ConnectionPool
from embedq.storage.read import browse
from embedq.storage.read.interrupted import INTERRUPTED
from embedq.storage.read.standalone import StandaloneReader
from embedq.storage.schema import VERSION
from embedq.support.database_url import hide_password, with_password

P = ParamSpec("P")
T = TypeVar("T")

#: Takes the place of the delivery table, like the view of `read.interrupted`.
_INTERRUPTED: Final = f"""
  SELECT seq,grp,attempt,epoch,counter,crashes,session,started,due,closed,
    CASE WHEN lost THEN started ELSE ended END AS ended,
    CASE WHEN lost THEN {Outcome.CRASHED:d} ELSE outcome END AS outcome,
    CASE WHEN lost THEN decode('{INTERRUPTED.encode().hex()}','hex') ELSE error END AS error
  FROM (SELECT *,ended IS NULL AND coalesce(session,0) NOT IN ({{}}) AS lost FROM delivery) d
"""  # only constants and integers are interpolated


class _SharedPool:
    """The connections of all readers of a URL, which are closed when the last one is collected."""

    def __init__(self, url: str) -> None:
        self._pool = ConnectionPool(lambda: PostgresConnection(url))
        weakref.finalize(self, self._pool.close)

    def read(self, query: Callable[[Any], T]) -> T:
        with translate_server_errors():
            return self._pool.read(lambda db: query(emulate_current_format(db)))

    def close_idle(self) -> None:
        self._pool.close_idle()


#: The dashboard creates a reader for each request, and only the garbage collector frees it.
_pools: weakref.WeakValueDictionary[str, _SharedPool] = weakref.WeakValueDictionary()


class PostgresReader(StandaloneReader):
    """The reader of a schema. The constructor raises InvalidOption if it does not exist.

    `running_sessions` returns the tokens of the sessions whose processes are known to run.
    """

    def __init__(
        self,
        url: str,
        clock: Clock | None = None,
        running_sessions: Callable[[], Collection[bytes]] = tuple,
    ) -> None:
        self.path = hide_password(url)
        self._running_sessions = running_sessions
        self._pool = _pools.setdefault(with_password(self.path), _SharedPool(self.path))
        run = self._pool.read
        self.meta, origin, version = run(_identify)
        self.needs_migration = version < VERSION
        super().__init__(run, MessageIds(self.meta["store_key"]), clock or SystemClock(), origin)

    def close_idle(self) -> None:
        """Close the connections that are not in use. The next read connects again."""
        self._pool.close_idle()

    def signature(self) -> object:
        """Return a value that changes with each host, and with each commit while there is one."""

        def read(db: Connection) -> object:
            if election.current_host(cast("PostgresConnection", db)) is None:
                return self.identity, browse.epoch(db)
            return db.execute("SELECT CAST(pg_current_snapshot() AS TEXT)").fetchone()

        return self.read(read)

    def read_status(
        self, query: Callable[Concatenate[Connection, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Like `read`. Without a host, the attempts that no local process holds are crashed."""

        def run(connection: Connection) -> T:
            db = cast("PostgresConnection", connection)
            if election.current_host(db) is not None:
                return query(db, *args, **kwargs)
            found = (db.execute(sql.SESSION_FIND, (each,)) for each in self._running_sessions())
            running = [row[0] for cursor in found for row in cursor]
            view = _INTERRUPTED.format(",".join(map(str, [-1, *running])))
            return query(with_views(db, {"delivery": view}), *args, **kwargs)

        return self.read(run)


def _identify(db: PostgresConnection) -> tuple[dict[str, Any], int, int]:
    """Return the `meta` table, a number that changes if the schema is restored, and its format."""
    version = schema.version_of(db)
    rows = db.execute("SELECT key,value,data,document FROM meta") if version else ()
    meta = {key: next((v for v in values if v is not None), None) for key, *values in rows}
    if "store_key" not in meta:  # the first host creates it after the tables
        raise InvalidOption(
            f"the schema {db.schema!r} of {db.url} does not exist or is empty",
            hint="check the URL; a copy or the first put creates the schema",
            argument="path",
        )
    query = "SELECT CAST(CAST(to_regclass('meta') AS oid) AS BIGINT)"
    return meta, db.execute(query).fetchone()[0], version
