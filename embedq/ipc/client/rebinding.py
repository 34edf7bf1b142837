"""Lets a client continue by name after its database was replaced: recreated, or restored.

Such a database can issue the same queue ids, group ids, seqs and fencing tokens again. Before
the client sends any other request, it repeats its declarations and looks up its queues.
"""

from __future__ import annotations

import logging
from collections.abc import Container, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from embedq.broker.producer_admin.queues import QueueInfo
from embedq.errors import (
    EmbedqError,
    JobNotFound,
    QueueNotFound,
    StaleLease,
    StorageError,
    UnknownMessage,
)
from embedq.ipc.client.handles import RemoteQueue
from embedq.ipc.rpc import method_specs

if TYPE_CHECKING:
    from embedq.broker.admin import Admin

_log = logging.getLogger("embedq.ipc")

#: RPC methods, and how many of their first arguments name a queue and a group.
_DECLARING: Final = {
    "redaction_add": 0,
    "declare": 1,
    "job_register": 1,
    "declare_group": 2,
    "imply_group": 2,
    "group": 2,
    "set_limits": 2,
}
_REMOVING: Final = {"delete_queue": 1, "remove_group": 2}
#: The methods that write for a delivery, apart from those with `seq` and `token`.
_DELIVERY_METHODS: Final = frozenset(
    {
        "claim_successors",
        "settle_successors",
        "job_save_late_step",
        "job_save_logs",
        "limit_keys_exchange",
    }
)


class Declarations:
    """The arguments of a client's declarations, by queue, group and method. Thread-safe."""

    def __init__(self) -> None:
        self._calls: dict[tuple[str, ...], tuple[Any, ...]] = {}

    def record(self, method: str, encoded: bytes) -> None:
        """Record a successful call, if it declares or removes something."""
        if method not in _DECLARING and method not in _REMOVING:
            return
        args = method_specs()[method].decode_arguments(encoded)
        if method in _REMOVING:
            count = _REMOVING[method]
            for key in list(self._calls):
                if key[1 : count + 1] == args[:count]:
                    self._calls.pop(key, None)
        elif method == "declare":
            _, changes = self._calls.setdefault((method, args[0]), args)
            if args[1] and not args[1].get("protocol_defaults"):  # as in `declare_queue`
                if changes.get("protocol_defaults"):
                    changes.clear()
                changes.update(args[1])
        elif _has_default_start(method, args):
            self._calls.setdefault((method, *args[:2]), args)
        else:
            self._calls[method, *args[: _DECLARING[method]]] = args

    def of_group(self, queue: str, group: str) -> Declarations:
        """Return a group's declarations for a worker process, which can reconnect first."""
        found = Declarations()
        found._calls["declare", queue] = queue, {}
        for key, args in self._calls.copy().items():
            if key[1:] == (queue, group):
                found._calls[key] = args
        return found

    def repeat(self, admin: Admin, lost: Container[tuple[str, ...]]) -> None:
        """Repeat the declarations for the results of `lost_names`. Raises StorageError."""
        from_beginning: dict[str, bool] = {}
        for (method, *names), args in self._calls.copy().items():
            is_queue_lost = tuple(names[:1]) in lost
            if not is_queue_lost and tuple(names) not in lost:
                continue  # the database has it, or it was deleted before the backup
            try:
                if _has_default_start(method, args):
                    # The groups that are created together receive the same messages.
                    is_first = is_queue_lost or not admin.info(names[0]).groups
                    if from_beginning.setdefault(names[0], is_first):
                        getattr(admin, method)(*names, "beginning")
                        continue
                _repeat(admin, method, args)
            except StorageError:
                raise
            except EmbedqError as error:
                _log.warning("cannot declare %r again: %s", "/".join(names) or method, error)


def _has_default_start(method: str, args: tuple[Any, ...]) -> bool:
    return method in {"group", "declare_group"} and args[2:] in {(), ("auto",)}


def _repeat(admin: Admin, method: str, args: tuple[Any, ...]) -> None:
    """Repeat a declaration, but keep the settings and limits that the database already has."""
    if method == "declare":
        queue, changes = args[0], dict(args[1])
        with suppress(QueueNotFound):
            info = admin.info(queue)
            for name in info.own_settings:
                changes.pop(name, None)
            if info.policy.max_length is not None:
                changes.pop("when_full", None)
        admin.declare(queue, changes)
    elif method != "set_limits" or not admin.limits(*args[:2]):
        getattr(admin, method)(*args)


def lost_names(
    admin: Admin, queues: dict[str, RemoteQueue], after: tuple[int, int]
) -> set[tuple[str, ...]]:
    """Return the queues and groups above `Welcome.replaced_after`, and () for the database."""
    lost: set[tuple[str, ...]] = set() if any(after) else {()}
    in_backup = {name for name, info in find_queues(admin, queues).items() if info.id <= after[0]}
    for queue in queues.values():
        if queue.id > after[0] and queue.name not in in_backup:
            lost.add((queue.name,))
        lost.update((queue.name, each.name) for each in queue.groups if each.id > after[1])
    return lost


def find_queues(admin: Admin, names: Iterable[str]) -> dict[str, QueueInfo]:
    """Return those of the queues that exist."""
    found = {}
    for name in names:
        with suppress(QueueNotFound):
            found[name] = admin.info(name)
    return found


def check_earlier_call(method: str, *, is_new: bool, has_other_queues: bool) -> None:
    """Refuse a call that began before the replacement, if it has ids of the earlier database."""
    parameters = method_specs()[method].signature.parameters
    cause = "belongs to a database that has since been recreated or restored"
    if method in _DELIVERY_METHODS or {"seq", "token"} <= parameters.keys():
        raise StaleLease(f"the lease {cause}")
    if has_other_queues and "queue" in parameters and parameters["queue"].annotation == "int":
        raise QueueNotFound(f"the queue {cause}", hint="repeat the call")
    if is_new and {"seq", "seqs"} & parameters.keys():
        if method.startswith("job_"):
            raise JobNotFound(f"the job {cause}", hint="enqueue it again")
        raise UnknownMessage(f"the message {cause}", hint="discard its id")
