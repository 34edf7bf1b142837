"""How a client treats a host whose store has stopped: like a host that is about to exit.

The next host can complete what this one refuses, so its error must not end a consumer or a wait.
"""

from __future__ import annotations

from typing import Final

from embedq.errors import (
    EmbedqError,
    HostGone,
    StoreBusy,
    StoreClosed,
    StoreCorrupt,
    StoreFailed,
    StoreFull,
)
from embedq.ipc import protocol

#: The error codes of a store that has stopped.
STOPPED_CODES: Final = frozenset({StoreFailed.code, StoreCorrupt.code, StoreClosed.code})
#: The reasons for refusing a session that a later attempt or another host may not have.
TEMPORARY_REFUSALS: Final = STOPPED_CODES | {StoreBusy.code, StoreFull.code}
#: The RPC methods with which a caller waits for the result of a job.
_RESULT_METHODS: Final = frozenset({"job_get", "job_wait", "job_watch", "outbox_job"})


def waits_for_next_host(request: protocol.Request) -> bool:
    """Return whether a request that a stopped store has refused is kept for the next host."""
    if isinstance(request, protocol.SettleAndClaim):
        return bool(request.most) and request.wait_ms != 0
    return isinstance(request, protocol.Call) and request.method in _RESULT_METHODS


def retryable_error(response: protocol.ErrorResponse) -> EmbedqError:
    """Rebuild an error of the host's store, which the same call to the next host may not get."""
    if response.code == StoreClosed.code:  # StoreClosed would mean that this process has stopped
        return HostGone("the host closed the database before it completed the call")
    error = protocol.error_from_wire(response)
    vars(error)["retryable"] = True
    return error
