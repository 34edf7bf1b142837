"""X."""

from __future__ import annotations

from embedq.net.compat import AliasOverrides
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, TypeVar

from embedq.broker.office import Office
from embedq.broker.endings import DONE, Ending, Rejected, Released
from embedq.broker.port import GroupPort, QueuePort
from embedq.errors import EmbedqError, LimitExceeded, NotAllowed
from embedq.message import Draft, Receipt
from embedq.net.auth import Identity
from embedq.net.dispatch import (
    Delivery,
    SettleCallback,
    Subscription,
    TakeRequest,
    pass_or_release,
    release_all,
)
from embedq.net.limits import NET_LIMITS, NetLimits
from embedq.net.network import Network
from embedq.net.puts import PendingPut, PutCallback
from embedq.net.queues import QueueCreator


class Owner(Protocol):
    """Whose access it is: a connection, or a listener."""

    limits: NetLimits
    #: Creates the queues that its clients name.
    queue_creator: QueueCreator
    identity: Identity | None
    #: What has happened, for the numbers of the listener.
    counts: Counter[tuple[str, str]]

    @property
    def peer(self) -> str:
        """Its address, in words."""
        ...

    @property
    def protocol(self) -> str:
        """The name of the protocol, for dead letters."""
        ...

    @property
    def is_backpressured(self) -> bool:
        """Whether it takes nothing unasked now."""
        ...

    def run_callback(self, call: Callable[[], object]) -> None:
        """Make a call of the session's, if it is still there."""
        ...

    def pass_result(self, then: Callable[[Any], object], result: object) -> None:
        """Give the session an answer it waits for, if it is still there."""
        ...

    def ops_changed(self) -> None:
        """More or less is under way."""
        ...


class _ClosedOwner:
    """Replaces the owner of a closed `Access`. It has no rights and runs no callbacks."""

    limits = NET_LIMITS
    identity: Identity | None = None
    counts: Counter[tuple[str, str]]
    peer = "closed connection"
    protocol = ""
    is_backpressured = True

    def __init__(self, queue_creator: QueueCreator) -> None:
        self.queue_creator = queue_creator

    def run_callback(self, call: Callable[[], object]) -> None:
        pass

    def pass_result(self, then: Callable[[Any], object], result: object) -> None:
        pass

    def ops_changed(self) -> None:
        pass


T = TypeVar("T")
#: Bytes of a message beside its body, as far as limits count them.
_MESSAGE_OVERHEAD_BYTES = 64


class Access(AliasOverrides):
    """The queues as one client may use them. Names of queues are those of embedq.names.

    `making`: of a listener's own access. All its clients share that, so that it has no limits of
    one connection.
    """

    def __init__(self, network: Network, owner: Owner, making: QueueCreator | None = None) -> None:
        self._network = network
        self._owner = owner
        self._is_shared = making is not None
        self._queue_creator = making or owner.queue_creator
        self.held: set[Delivery] = set()
        self.subscriptions: set[Subscription] = set()
        #: Operations that have no answer yet, the puts among them, and the bytes of those.
        self.pending = self.pending_puts = self.pending_bytes = 0
        #: Bytes that a body may have.
        self._max_body_bytes = min(owner.limits.message_bytes, network.backend.limits.body_bytes)
        self._counts = owner.counts
        #: The client is gone: nothing is answered, and nobody waits for room.
        self.is_closed = False

    @property
    def admin(self) -> Office:
        """Everything else that a host can be asked, with `call`: it blocks, so never here."""
        return self._owner.queue_creator.admin

    @property
    def protocol(self) -> str:
        """The name of the protocol."""
        return self._owner.protocol

    @property
    def peer(self) -> str:
        """The address of the client, in words."""
        return self._owner.peer

    def now_ms(self) -> int:
        """Return the wall clock in milliseconds: for times in drafts."""
        return self._network.backend.now_ms()

    def may(self, right: str, queue: str | None = None) -> bool:
        """Whether the client may "put", "consume" or "manage". Nobody may before the login."""
        identity = self._owner.identity
        return identity is not None and identity.may(right, queue)

    def put(
        self, queue: str, draft: Draft, then: PutCallback | None = None, *, create: bool = True
    ) -> None:
        """Store a message; `then` gets its receipt once it is durable, or the error.

        Puts of one turn of the loop, from all connections, are one commit; those of one client
        into one queue keep their order. While a queue is full they wait, and with them the
        reading of this connection. A draft that a client has a say in beyond its body ought to
        be made by embedq.message.draft, which checks it.
        """
        size = len(draft.body)
        refusal = self._check_put(queue, size)
        size += _MESSAGE_OVERHEAD_BYTES
        self.pending_puts += 1
        self.pending_bytes += size
        self._begin()

        stored = PendingPut(self, then, size)
        if refusal is not None:
            self._network.soon(lambda: stored(refusal))
            return
        network = self._network
        known = network.names.known(queue)
        if known is not None:
            network.puts.add(known, draft, stored, self)
            return
        placeholder = network.puts.expect()

        def found(handle: QueuePort | EmbedqError) -> None:
            if isinstance(handle, EmbedqError):
                stored(handle)
            else:
                network.puts.add(handle, draft, stored, self)
            if not placeholder.done():
                placeholder.set_result(None)

        network.names.queue(queue, found, create=self._queue_creator if create else None)

    def put_done(self, then: PutCallback | None, result: Receipt | EmbedqError, size: int) -> None:
        """A put is over; its bytes count no more."""
        self.pending_puts -= 1
        self.pending_bytes -= size
        if self.is_closed and isinstance(result, EmbedqError):
            self._counts["put_failed", "gone"] += 1
        self._complete(then, result)

    def _check_put(self, queue: str, size: int) -> EmbedqError | None:
        if size > self._max_body_bytes:
            return LimitExceeded(
                f"queue {queue!r}: a body of {size} bytes is more than message_bytes={self._max_body_bytes}",
                limit="message_bytes",
            )
        return self._check_right("put", queue)

    def _check_right(self, right: str, queue: str | None) -> NotAllowed | None:
        if self.may(right, queue):
            return None
        identity = self._owner.identity
        who = "a client that has not logged in" if identity is None else repr(identity.name)
        return NotAllowed(f"{who} may not {right} in queue {queue!r}")

    @property
    def capacity(self) -> int:
        """How many more deliveries it may hold."""
        return sys.maxsize if self._is_shared else self._owner.limits.unacked - len(self.held)

    @property
    def is_backpressured(self) -> bool:
        """Whether it gets nothing unasked now."""
        return self._owner.is_backpressured

    def subscribe(
        self,
        queue: str,
        deliver: Callable[[Delivery], object],
        *,
        group: str = "default",
        window: int | None = None,
        credit: int | None = None,
        create: bool = True,
        failed: Callable[[EmbedqError], object] | None = None,
    ) -> Subscription:
        """Get messages of a group as they come, each with a call of `deliver`.

        `window`: how many may be held unsettled; `credit`: how many come at all until it is set
        again. Both can be changed at any time. Subscriptions of a group take turns. `failed` is
        called if the queue cannot be had, or its group is removed: then it is closed.
        """
        if self._is_shared and window is None:
            window = self._owner.limits.unacked
        subscription = Subscription(self, deliver, failed, window, credit)
        refusal = self._check_right("consume", queue)
        limit = self._owner.limits.subscriptions
        if len(self.subscriptions) >= limit and not self._is_shared:
            text = f"one connection may have subscriptions={limit}"
            refusal = refusal or NotAllowed(text, limit="subscriptions")
        self.subscriptions.add(subscription)

        def found(handle: GroupPort | EmbedqError) -> None:
            if isinstance(handle, EmbedqError):
                subscription.close()
                self.subscription_failed(subscription, handle)
            elif subscription.is_open and not self.is_closed:
                self._network.dispatcher(handle).subscribe(subscription)

        if refusal is not None:
            self._network.soon(partial(found, refusal))
        else:
            self._network.names.group(
                queue, group, found, create=self._queue_creator if create else None
            )
        return subscription

    def take(
        self,
        queue: str,
        most: int,
        then: Callable[[list[Delivery] | EmbedqError], object],
        *,
        group: str = "default",
        create: bool = False,
    ) -> None:
        """Get what is there now, at most so many, without waiting; `then` gets a list.

        They are held like others, and count for no window.
        """
        refusal = self._check_right("consume", queue)
        self._begin()

        def taken(result: list[Delivery] | EmbedqError) -> None:
            if self.is_closed:
                release_all(result)
            self._complete(partial(pass_or_release, then), result)

        def found(handle: GroupPort | EmbedqError) -> None:
            if isinstance(handle, EmbedqError):
                taken(handle)
            elif self.is_closed or most <= 0 or self.capacity <= 0:
                taken([])
            else:
                self._network.dispatcher(handle).take(
                    TakeRequest(self, min(most, self.capacity), taken)
                )

        if refusal is not None:
            self._network.soon(partial(found, refusal))
        else:
            self._network.names.group(
                queue, group, found, create=self._queue_creator if create else None
            )

    def settle_by_id(
        self,
        queue: str,
        message_id: str,
        ending: Ending = DONE,
        then: SettleCallback | None = None,
        *,
        group: str = "default",
    ) -> None:
        """Settle a message by its id, whoever holds it, and if nobody does (UnknownMessage).

        Whose delivery it was gets its slot back. Costs no commit of its own while a client of a
        listener of this process holds the message.
        """
        network = self._network
        refusal = self._check_right("consume", queue)
        self._begin()

        def settled(result: EmbedqError | None) -> None:
            self._complete(then, result)

        def found(handle: GroupPort | EmbedqError) -> None:
            if isinstance(handle, EmbedqError):
                settled(handle)
                return
            try:
                seq = network.backend.ids.decode(message_id)
            except EmbedqError as error:
                settled(error)
                return
            delivery = network.dispatcher(handle).held.get(seq)
            if delivery is not None:
                delivery.settle(ending, settled)
                return
            admin = network.backend.office
            network.call(lambda: settle_unheld(admin, queue, group, seq, ending), settled)

        if refusal is not None:
            network.soon(partial(found, refusal))
        else:
            network.names.group(queue, group, found, create=None)

    def find(self, queue: str, group: str, then: Callable[[EmbedqError | None], object]) -> None:
        """Tell whether a group is there, and make none: `then` gets None, or what is not found.

        Until it is removed, or the connection has ended, asking again costs nothing.
        """
        refusal = self._check_right("consume", queue)
        self._begin()

        def found(handle: GroupPort | EmbedqError) -> None:
            self._complete(then, handle if isinstance(handle, EmbedqError) else None)

        if refusal is not None:
            self._network.soon(partial(found, refusal))
        else:
            self._network.names.group(queue, group, found, create=None, create_group=False)

    def remove_group(
        self, queue: str, group: str, then: Callable[[EmbedqError | None], object] | None = None
    ) -> None:
        """Remove a group: its subscriptions fail, and what only it waited for leaves."""
        network, admin = self._network, self.admin

        def removed(error: EmbedqError | None) -> None:
            network.names.forget(queue, group)
            if then is not None:
                then(error)

        self.call(lambda: admin.remove_group(queue, group), removed, right="manage", queue=queue)

    def declare(
        self,
        queue: str,
        then: Callable[[EmbedqError | None], object] | None = None,
        **changes: object,
    ) -> None:
        """Create a queue, or change those of its settings that are named (QueuePolicy)."""
        making = self._queue_creator

        def make() -> None:
            making.declare(queue, changes)

        self.call(make, then, right="manage", queue=queue)

    def call(
        self,
        function: Callable[[], T],
        then: Callable[[T | EmbedqError], object] | None = None,
        *,
        right: str | None = None,
        queue: str | None = None,
    ) -> None:
        """Call what blocks (`admin`) on another thread; `then` gets what it returns or raises.

        `right`: what the client must be allowed to do.
        """
        refusal = None if right is None else self._check_right(right, queue)
        self._begin()

        def done(result: T | EmbedqError) -> None:
            self._complete(then, result)

        if refusal is not None:
            self._network.soon(partial(done, refusal))
        else:
            self._network.call(function, done)

    @property
    def is_busy(self) -> bool:
        """Whether something is held, waited for or under way: then it is not idle."""
        return bool(self.pending or self.held or self.subscriptions)

    def _begin(self) -> None:
        self.pending += 1
        self._owner.ops_changed()

    def _complete(self, then: Callable[[Any], object] | None, result: object) -> None:
        self.pending -= 1
        if then is not None and not self.is_closed:
            self._owner.pass_result(then, result)
        self._owner.ops_changed()

    def dispatch(self, subscription: Subscription, delivery: Delivery) -> None:
        """Give a delivery to the session; one that nobody takes goes back."""
        if self.is_closed:
            delivery.release()
        else:
            self._owner.run_callback(lambda: subscription.run_deliver(delivery))

    def subscription_failed(self, subscription: Subscription, error: EmbedqError) -> None:
        """Tell that a subscription gets nothing any more."""
        failed = subscription.failed
        if failed is not None and not self.is_closed:
            self._owner.run_callback(lambda: failed(error))

    def wake_dispatchers(self) -> None:
        """It takes messages again."""
        for subscription in self.subscriptions:
            if subscription.dispatcher is not None:
                subscription.dispatcher.wake()

    def end_subscriptions(self) -> None:
        """Get nothing more."""
        for subscription in list(self.subscriptions):
            subscription.close()

    def close(self) -> None:
        """The client is gone: what it holds is released, and its puts wait for no room."""
        self.is_closed = True
        for subscription in list(self.subscriptions):
            subscription.close()
            subscription.clear_callbacks()
        for delivery in list(self.held):
            delivery.release()
        # Break the reference cycle, so that the connection is freed without a GC run.
        self._owner = _ClosedOwner(self._network.null_creator)
        self._network.puts.cancel_blocked(self)

    office = admin  # Compatibility alias (0.1.0).
    room = capacity  # Compatibility alias (0.1.0).
    is_clogged = is_backpressured  # Compatibility alias (0.1.0).
    hand = dispatch  # Compatibility alias (0.1.0).
    unclogged = wake_dispatchers  # Compatibility alias (0.1.0).


def settle_unheld(admin: Office, queue: str, group: str, seq: int, ending: Ending) -> None:
    """Settle it on another thread than the loop's. Raises what Office.settle_by_id does."""
    action, why = _action_and_detail(ending)
    by = (ending.by,) if isinstance(ending, Rejected) else ()
    admin.settle_by_id(queue, group, seq, action, why, *by)


def _action_and_detail(ending: Ending) -> tuple[str, str]:
    """Return an ending as the admin takes it."""
    if ending == DONE:
        return "ack", ""
    if isinstance(ending, Rejected):
        return "reject", ending.detail
    return "release" if isinstance(ending, Released) else "nack", ""
