"""`embedq get`: consume messages, and ack them only after they have been printed."""

from __future__ import annotations

import os
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import click

from embedq.cli import database, output
from embedq.cli.commands.admin import delete_group_command
from embedq.cli.formatting import body_text, json_message
from embedq.cli.options import GlobalOptions, parse_seconds, with_global_options
from embedq.clock import Clock, SystemClock
from embedq.errors import (
    Empty,
    GroupNotFound,
    QueueNotFound,
    StorageError,
    StoreInUse,
    WrongVersion,
)
from embedq.limits import LIMITS
from embedq.platform.shell import is_terminal, quote

if TYPE_CHECKING:
    from embedq.broker.backend import Backend, GroupHandle, QueueHandle
    from embedq.broker.engine import Engine
    from embedq.broker.state import GroupState, Lease

#: Messages printed and then acked in one commit.
_BATCH_SIZE: Final = 100
_POLL_S: Final = 0.05


@dataclass(slots=True)
class _Request:
    queue: str
    group: str
    limit: int
    ack: bool
    raw: bool
    json: bool
    #: Whether the queue was paused at the last access.
    paused: bool = False
    #: Whether this command created a group that the user may not have intended.
    group_created: bool = False
    #: The group that replaces a missing default group until a command with --no-ack ends.
    temporary_group: str | None = None


class _LastSeen(NamedTuple):
    """The epoch and the next due time at the moment this command closed the database."""

    epoch: int | None
    due_ms: int | None


@click.command()
@click.argument("queue")
@click.option(
    "--group",
    default="default",
    show_default=True,
    help="The consumer group. It is created if it does not exist.",
)
@click.option(
    "--count",
    type=click.IntRange(1, LIMITS.batch_messages),
    default=1,
    show_default=True,
    help="Maximum number of messages.",
)
@click.option(
    "--timeout", metavar="DURATION", help="How long to wait for messages. Default: do not wait."
)
@click.option(
    "--no-ack",
    is_flag=True,
    help="Release the messages after printing, without counting an attempt or creating the "
    "default group.",
)
@click.option("--raw", is_flag=True, help="Do not escape control characters on a terminal.")
@with_global_options
def get(
    common: GlobalOptions,
    queue: str,
    group: str,
    count: int,
    timeout: str | None,
    *,
    no_ack: bool,
    raw: bool,
) -> None:
    """Consume messages from QUEUE and print their bodies.

    Messages are acked after the output has been written. If writing fails or the command is
    interrupted, they are released. Bodies are written unchanged to a file or pipe, each followed
    by a newline if --count is above 1. On a terminal, control characters are escaped. With --json,
    each message is one JSON line that includes its headers.

    Exits with code 1 if no message was ready.

    \b
    Examples:
      embedq get orders
      embedq get orders --count 10 --json
    """  # noqa: D301
    wait_s = 0.0 if timeout is None else parse_seconds(timeout, "--timeout")
    request = _Request(queue, group, count, not no_ack, raw, common.json)
    try:
        taken = _consume(common, request, wait_s, SystemClock())
    finally:
        if request.temporary_group is not None:
            with database.open_backend(common) as backend, suppress(GroupNotFound, QueueNotFound):
                backend.admin.remove_group(queue, request.temporary_group)
    if taken == 0:
        hint = "use --timeout to wait, or `embedq stats` to see delayed and leased messages"
        if request.paused:
            hint = f"the queue is paused; run `embedq resume {quote(queue)}`"
        elif request.temporary_group is not None:
            hint = f"the group does not exist; use --group, or run `embedq peek {quote(queue)}`"
        error = Empty(f"queue {queue!r} has no message ready for group {group!r}", hint=hint)
        if request.group_created:
            error.details["group_created"] = True
        raise error


def _group(backend: Backend, queue: QueueHandle, request: _Request) -> GroupHandle:
    """Return the group. With --no-ack, it does not take the backlog from a later consumer."""
    from embedq.broker.state import GroupUse  # noqa: PLC0415

    name = request.temporary_group or request.group
    group: GroupHandle
    if request.ack:
        group = backend.group(queue, name)
    else:
        use = GroupUse.IMPLIED if request.temporary_group is None else GroupUse.TEMPORARY
        backend.admin.declare_group(queue.name, name, "auto", use)
        group = backend.existing_group(queue, name)
    return group


def _open_group(backend: Backend, queue: QueueHandle, request: _Request) -> GroupHandle:
    """Return the group, with a warning if it is new, unless it is a first group named default."""
    names = [each.name for each in queue.groups]
    is_missing_default = request.group == "default" and request.group not in names
    if not request.ack and is_missing_default and request.temporary_group is None:
        request.temporary_group = f"no-ack-{os.urandom(4).hex()}"
    group = _group(backend, queue, request)
    is_new = group.name not in names and request.temporary_group is None
    if is_new and (names or group.name != "default"):
        request.group_created = True
        output.note(
            f"warning: created group {group.name!r} in queue {queue.name!r} "
            f"(other groups: {', '.join(map(repr, names)) or 'none'}). Every message is now kept "
            "until this group has consumed it.\n"
            f"hint: if this was a mistake, run {delete_group_command(queue.name, group.name)}",
            as_json=request.json,
            keep="\n",
        )
    return group


def _consume(common: GlobalOptions, request: _Request, wait_s: float, clock: Clock) -> int:
    """Consume until the count or the timeout is reached, and return the number of messages."""
    deadline = clock.monotonic() + wait_s
    taken = 0
    last_seen = _LastSeen(None, None)
    has_opened = False
    last_error: StorageError | None
    while True:
        try:
            with database.open_backend(common) as backend:
                has_opened = True
                if database.is_local(backend):
                    taken += _consume_ready(backend, request, request.limit - taken)
                    last_seen = _last_seen(backend, request)
                else:
                    # A client can wait at the host without polling.
                    timeout = max(0.0, deadline - clock.monotonic())
                    taken += _consume_ready(backend, request, request.limit - taken, timeout)
            last_error = None
        except GroupNotFound:
            if request.temporary_group is None:
                raise
            continue  # maintenance has removed it between two requests
        except WrongVersion:
            raise
        except StorageError as error:
            # After a successful first access, this means that the host changed. Retry until the
            # deadline.
            if not has_opened or not (isinstance(error, StoreInUse) or error.retryable):
                raise
            last_error = error
        enough = taken >= request.limit or (taken > 0 and not request.ack)
        if enough or not _wait_for_change(common, last_seen, deadline, clock):
            if last_error is not None and taken == 0:
                raise last_error
            return taken


def _last_seen(backend: Engine, request: _Request) -> _LastSeen:
    queue = backend.existing_queue(request.queue)
    group = backend.existing_group(queue, request.temporary_group or request.group)
    return _LastSeen(backend.store.epoch, group.index.next_due())


def _wait_for_change(
    common: GlobalOptions, last_seen: _LastSeen, deadline: float, clock: Clock
) -> bool:
    """Poll for a change without holding the database. Return False on timeout."""
    if deadline <= clock.monotonic():
        return False
    view = database.open_readonly(common)
    before = view.store.signature()
    if last_seen.epoch is not None and view.epoch() != last_seen.epoch:
        return True  # another host has opened the database in the meantime
    while (left := deadline - clock.monotonic()) > 0:
        time.sleep(min(_POLL_S, left))
        due = last_seen.due_ms is not None and last_seen.due_ms <= view.now_ms()
        if due or view.store.signature() != before:
            return True
    return False


def _consume_ready(backend: Backend, request: _Request, limit: int, timeout: float = 0.0) -> int:
    """Consume, print and settle messages, waiting up to `timeout` seconds for the first."""
    queue = database.require_queue(backend, request.queue)
    request.paused = queue.paused
    group = _open_group(backend, queue, request)
    held: list[Lease] = []
    taken = 0
    from embedq.broker.dispositions import ACK, RELEASED  # noqa: PLC0415

    while taken < limit:
        leases = _claim(backend, group, min(_BATCH_SIZE, limit - taken), 0.0 if taken else timeout)
        if not leases:
            break
        held += leases
        for lease in leases:
            _print(backend, request, lease)
        output.flush()
        if request.ack:
            backend.settle([(lease, ACK) for lease in leases])
            held.clear()
        taken += len(leases)
    backend.settle([(lease, RELEASED) for lease in held])
    return taken


def _claim(backend: Backend, group: GroupHandle, limit: int, timeout: float) -> list[Lease]:
    """Claim messages, but fewer if they are large. For a client, the host applies that limit."""
    if not database.is_local(backend):
        return backend.wait_claim(group, limit, timeout)
    state = cast("GroupState", group)
    return backend.settle_and_claim(state, (), limit, timeout=timeout, limit_bytes=True).leases


def _print(backend: Backend, request: _Request, lease: Lease) -> None:
    message = lease.message
    if request.json:
        data = json_message(backend.ids, request.queue, message)
        data |= {
            "group": request.group,
            "attempt": lease.attempt,
            "max_attempts": lease.max_attempts or None,
        }
        if request.group_created:
            data["group_created"] = True
        output.print_json_line(data)
    elif request.raw or not _is_terminal():
        output.write_bytes(message.body + b"\n" if request.limit > 1 else message.body)
    else:
        output.echo(body_text(message.body))


def _is_terminal() -> bool:
    return is_terminal(sys.stdout)
