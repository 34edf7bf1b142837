"""A connection that sends and receives notifications without blocking.

Its session holds an advisory lock with a random key. The server releases that lock when the
session ends, also behind a pooler, so the other side can tell whether anyone is still listening.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Iterable
from typing import Final

from embedq.platform.sockets import READABLE, WRITABLE
from embedq.storage.postgres.connection import PostgresConnection, PostgresCursor
from embedq.storage.postgres.driver import RESPONSE_S, SILENCE_S

#: The size limit of a notification's payload.
PAYLOAD_BYTES: Final = 7_999

#: With the TCP settings, the server ends the session of a machine that has stopped responding.
#: Notifying commits share a lock. Without a timeout, abandoned sessions would accumulate behind an
#: application's commit that waits for a standby.
_SETTINGS: Final = {
    "lock_timeout": f"{RESPONSE_S}s",
    "synchronous_commit": "off",
    "tcp_keepalives_idle": "2",
    "tcp_keepalives_interval": "1",
    "tcp_keepalives_count": str(SILENCE_S - 2),
    "tcp_user_timeout": f"{SILENCE_S}s",
}
#: LISTEN accepts no parameter, and monitoring roles can read the text of every statement.
_LISTEN: Final = "DO $$BEGIN EXECUTE format('LISTEN %I',current_setting('embedq.channel')); END$$"
_NOTIFY_HOLDER: Final = """
SELECT pg_notify(?,encode(?,'escape')),pg_try_advisory_xact_lock_shared(?)
"""
#: A full queue can stay full after its notifications have been read, until its usage is queried.
SEND_TEST: Final = "SELECT pg_notification_queue_usage(),pg_notify(?,'')"
_RELEASED: Final = """
SELECT key FROM unnest(CAST(string_to_array(?,',') AS BIGINT[])) key
WHERE pg_try_advisory_xact_lock_shared(key)
"""


def new_key() -> int:
    """Return a random key for an advisory lock."""
    return secrets.randbits(63)


class ListeningConnection(PostgresConnection):
    """Listens on `channel`, and holds the lock `key`. Only the constructor blocks.

    Queue statements with `execute` or `notify`, send them with `flush`, and call `receive` when
    `fileno` is ready for `events`. A cursor has its `result` once `receive` has read it.

    The server ends the session after `idle_s` seconds without a statement, unless that is 0.
    """

    _copy: socket.socket | None = None

    def __init__(self, url: str, channel: str, key: int, idle_s: int = 0) -> None:
        session = {"embedq.channel": channel, "idle_session_timeout": f"{idle_s}s"}
        super().__init__(url, _SETTINGS | session)
        self.key = key
        #: The events to wait for.
        self.events = READABLE
        try:
            # libpq closes its descriptor after an error, although it may still be polled.
            self._copy = socket.socket(fileno=socket.dup(self._socket))
            self.execute("SELECT pg_advisory_lock(?)", (key,))
            self.execute(_LISTEN)
            self.wait()
        except BaseException:
            self.close()
            raise

    def fileno(self) -> int:
        """Return the descriptor to poll."""
        return -1 if self._copy is None else self._copy.fileno()

    def notify(self, channel: str, payload: bytes) -> None:
        """Queue a notification. The payload must be ASCII."""
        self._queue("SELECT pg_notify(?,encode(?,'escape'))", (channel, payload))

    def notify_holder(self, key: int, channel: str, payload: bytes) -> PostgresCursor:
        """Like `notify`. The result's last column says whether the holder of `key` has ended."""
        return self._queue(_NOTIFY_HOLDER, (channel, payload, key))

    def released(self, keys: Iterable[int]) -> PostgresCursor:
        """Queue a query for those of the keys whose sessions have ended."""
        return self._queue(_RELEASED, (",".join(map(str, keys)),))

    @property
    def is_idle(self) -> bool:
        """Whether the server has completed all statements."""
        return not self._pending

    def flush(self) -> list[bytes]:
        """Send the queued statements as one transaction.

        Returns the payloads that libpq has read meanwhile, which `fileno` no longer reports.
        """
        return self._exchange(reads=False)

    def receive(self) -> list[bytes]:
        """Like `flush`, and read all available results and payloads."""
        return self._exchange(reads=True)

    def _exchange(self, *, reads: bool) -> list[bytes]:
        self._begin_call()
        pg = self._pg
        payloads: list[bytes] = []
        try:
            if self._pending and self._pending[-1] is not None:
                pg.pipeline_sync()
                self._pending.append(None)
            self.events = READABLE | WRITABLE if pg.flush() else READABLE
            while True:
                before = len(payloads), len(self._pending)
                if reads:
                    pg.consume_input()
                error = self._read_results(wait=False)
                if error is not None:  # the notifications of its transaction are lost
                    self.failure = error
                    raise error
                while (notification := pg.notifies()) is not None:
                    payloads.append(notification.extra)
                # With TLS, one read can leave data that the descriptor does not report.
                if before == (len(payloads), len(self._pending)):
                    break
                reads = True
        except self._driver.OperationalError as failure:
            self._fail(str(failure))
        self._is_busy = False
        return payloads

    def close(self) -> None:
        """Close the connection, which releases the lock."""
        super().close()
        if self._copy is not None:
            self._copy.close()

    def forked_in_child(self) -> None:
        """Close the inherited sockets."""
        super().forked_in_child()
        self.close()
