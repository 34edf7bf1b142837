"""Read the failure handlers that applications have declared."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from embedq.message import Draft
from embedq.storage.database import Connection

#: The `job` of a handler for all jobs.
EVERY_JOB: Final = ""


class FailureHandler(msgspec.Struct, frozen=True):
    """The job `handler`, which is enqueued when a call of `job` is dead-lettered.

    `message` is its call without arguments, and `module` is the module of its function.
    """

    job: str
    handler: str
    module: str
    queue: str
    message: Draft


def failure_handlers(db: Connection) -> list[FailureHandler]:
    """Return all handlers, those for one job first."""
    query = (
        "SELECT job,handler,module,queue,message FROM failure_handler WHERE removed=0 "
        "ORDER BY job DESC,handler"
    )
    found = []
    for job, handler, module, queue, data in db.execute(query).fetchall():
        with suppress(ValueError, TypeError):  # the next declaration replaces it
            message = msgspec.msgpack.decode(data, type=Draft)
            found.append(FailureHandler(job, handler, module, queue, message))
    return found
