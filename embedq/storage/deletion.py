"""The operation that deletes a queue."""

from __future__ import annotations

import sqlite3

import msgspec

from embedq.storage import statements as sql
from embedq.storage.catalogue import Catalogue
from embedq.storage.ops import Op

_MESSAGES = "FROM msg WHERE queue=? AND seq>? AND seq<=?"
#: Prefixes of the meta keys that end with a group id.
_GROUP_KEYS = (sql.HELD, "deleted:history:")


class DeleteQueue(Op, msgspec.Struct):
    """Delete a queue with its groups, dead letters and messages, which are in (after, upto].

    The queue's id is not reused, because other processes may have cached it. The operation can be
    repeated. Result: `removed`, the number of deleted messages.
    """

    queue: int
    after: int
    upto: int
    removed: int = 0

    def execute(self, connection: sqlite3.Connection, catalogue: Catalogue) -> None:
        """Run the operation in the current transaction."""
        execute, window = connection.execute, (self.queue, self.after, self.upto)
        execute(f"DELETE FROM delivery WHERE seq IN (SELECT seq {_MESSAGES})", window)
        self.removed = execute(f"DELETE {_MESSAGES}", window).rowcount
        for table in ("consumer_group", "dead", "dedup", "stage", "sink"):
            execute(f"DELETE FROM {table} WHERE queue=?", (self.queue,))
        for group in catalogue.members.get(self.queue, {}).values():
            execute("DELETE FROM rate_usage WHERE grp=?", (group.id,))
            for prefix in _GROUP_KEYS:
                execute(sql.META_DELETE, (f"{prefix}{group.id}",))
        execute(sql.META_DELETE, (f"deleted:messages:{self.queue}",))
        execute("DELETE FROM queue WHERE id=?", (self.queue,))
        execute(sql.META_RAISE, ("deleted:queue", self.queue))
        catalogue.remove_queue(self.queue)
