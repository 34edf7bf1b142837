"""A plain put of a client in the host's process, committed without the IPC threads.

Its result is stored like that of any other request, so the client can resend it to the next host.
"""

from __future__ import annotations

from typing import Final

from embedq.broker.engine import Engine
from embedq.broker.recovery.idempotence import IdempotentPuts, RequestLog
from embedq.broker.state import QueueState
from embedq.errors import EmbedqError, HostGone, StoreClosed
from embedq.ipc import protocol

#: Each put stores all unconfirmed results again. With more than these, it goes through the socket
#: and confirms them. A direct put must not confirm a request: a copy may still be in the socket.
_MAX_UNCONFIRMED: Final = 8


def commit(
    engine: Engine, log: RequestLog, queue: QueueState, request: protocol.Put
) -> protocol.PutResult | None:
    """Commit a put, or return None if it must go through the socket.

    Raises:
        HostGone: The store has stopped, possibly after the commit.
    """
    if queue.policy.max_length is not None or len(log.results) > _MAX_UNCONFIRMED:
        return None
    protocol.check_put(request)
    puts = IdempotentPuts(engine, uses_reserve=request.handler is not None)
    puts.add(log, request.n, queue, request.kind, request.bodies)
    try:
        engine.writer.run(puts)
    except EmbedqError as error:
        if engine.store.stopped is None and not isinstance(error, StoreClosed):
            raise
        raise HostGone("the host stopped before it completed the put") from error
    log.results.pop(request.n, None)
    return protocol.PutResult(request.n, puts.first_seqs()[0])
