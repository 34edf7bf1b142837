"""Queue operations for one client, with its rights and limits enforced."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol, TypeVar

from embedq.broker.admin import Admin
from embedq.broker.backend import GroupHandle, QueueHandle
from embedq.broker.dispositions import ACK, Disposition, Rejected, Released
from embedq.errors import EmbedqError, HostGone, LimitExceeded, NotAllowed
from embedq.message import Draft, Receipt
from embedq.net.auth import Identity
from embedq.net.dispatch import (
    Delivery,
    SettleCallback,
    Subscription,
    TakeRequest,
    TakeResult,
    pass_or_release,
    release_all,
)
from embedq.net.limits import NET_LIMITS, NetLimits
from embedq.net.network import Network
from embedq.net.puts import RETRY_DELAYS_S, PendingPut, PutCallback
from embedq.net.queues import QueueCreator


class Owner(Protocol):
    """The connection or listener that an `Access` belongs to."""

    limits: NetLimits
    queue_creator: QueueCreator
    identity: Identity | None
    #: The listener's statistics counters.
    counts: Counter[tuple[str, str]]

    @property
    def peer(self) -> str:
        """The client's address."""

    @property
    def protocol(self) -> str:
        """The protocol name."""

    @property
    def is_backpressured(self) -> bool:
        """Whether deliveries are suspended."""

    def run_callback(self, call: Callable[[], object]) -> None:
        """Run a session callback, unless the session has ended."""

    def pass_result(self, then: Callable[[Any], object], result: object) -> None:
        """Call `then(result)`, unless the session has ended."""

    def ops_changed(self) -> None:
        """Handle a change in the number of pending operations."""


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
#: Added to the body size when a put is counted against `pending_bytes`.
_MESSAGE_OVERHEAD_BYTES = 64


class Access:
    """The broker API of a connection (`connection.broker`) or a listener (`site.broker`).

    No method blocks. Each passes its result, or an `EmbedqError`, to the `then` callback. The
    callback may run before the method returns, and never runs after the connection has closed.

    Args:
        network: The listener event loop.
        owner: The connection or listener.
        queue_creator: The queue creator of a listener's own access. If given, per-connection
            limits do not apply.
    """

    def __init__(
        self, network: Network, owner: Owner, queue_creator: QueueCreator | None = None
    ) -> None:
        self._network = network
        self._owner = owner
        self._is_shared = queue_creator is not None
        self._queue_creator = queue_creator or owner.queue_creator
        self.held: set[Delivery] = set()
        self.subscriptions: set[Subscription] = set()
        #: Operations in flight, the puts among them, and the size of those puts.
        self.pending = self.pending_puts = self.pending_bytes = 0
        self._max_body_bytes = min(owner.limits.message_bytes, network.backend.limits.body_bytes)
        self._counts = owner.counts
        #: Once set, no callbacks run, and puts wait for queue capacity only with `retries_puts`.
        self.is_closed = False
        #: Set this if the client cannot learn that a put has failed. Its puts then wait during
        #: outages and while a full queue rejects them, also after a disconnect.
        self.retries_puts = False
        #: The number of puts that were stored or have failed.
        self.completed_puts = 0
        self._is_stopping = False
        #: Whether the client has ever put a message, and whether it was ever delivered one.
        self.has_put = self.has_consumed = False
        #: The puts whose queue is being looked up, by queue name.
        self._unresolved: dict[str, list[tuple[Draft, PutCallback]]] = {}

    @property
    def admin(self) -> Admin:
        """The broker's administration API. Its methods block, so run them with `call`."""
        return self._owner.queue_creator.admin

    @property
    def protocol(self) -> str:
        """The protocol name."""
        return self._owner.protocol

    @property
    def peer(self) -> str:
        """The client's address."""
        return self._owner.peer

    def now_ms(self) -> int:
        """Return the broker's wall-clock time in milliseconds since the epoch."""
        return self._network.backend.now_ms()

    def may(self, right: str, queue: str | None = None) -> bool:
        """Return whether the client is logged in and may "put", "consume" or "manage"."""
        identity = self._owner.identity
        return identity is not None and identity.may(right, queue)

    def put(
        self, queue: str, draft: Draft, then: PutCallback | None = None, *, create: bool = True
    ) -> None:
        """Store a message.

        All puts of one loop iteration share a commit. One client's puts to one queue keep their
        order, also while they wait for capacity in a full queue.

        Args:
            queue: The queue name.
            draft: The message. Build it with `embedq.message.draft` to validate client input.
            then: Called with the receipt once the message is durable, or with the error.
            create: Whether to create a missing queue.
        """
        size = len(draft.body)
        refusal = self._check_put(queue, size)
        size += _MESSAGE_OVERHEAD_BYTES
        self.has_put = True
        self.pending_puts += 1
        self.pending_bytes += size
        self._begin()

        stored: PutCallback = PendingPut(self, then, size)
        if refusal is not None:
            self._network.soon(lambda: stored(refusal))
            return
        network = self._network
        if queue in self._unresolved:
            self._unresolved[queue].append((draft, stored))
        elif (known := network.names.known(queue)) is not None:
            network.puts.add(known, draft, stored, self)
        else:
            self._unresolved[queue] = [(draft, stored)]
            self._resolve(queue, self._queue_creator if create else None, network.puts.expect())

    def _resolve(
        self, queue: str, creator: QueueCreator | None, placeholder: asyncio.Future[None]
    ) -> None:
        """Look up a queue, and then add or fail the puts that wait for it."""
        network = self._network

        def found(handle: QueueHandle | EmbedqError) -> None:
            if isinstance(handle, EmbedqError) and handle.retryable and self.retries_puts:
                retry = partial(self._resolve, queue, creator, placeholder)
                network.loop.call_later(RETRY_DELAYS_S[1], retry)
                return
            for draft, stored in self._unresolved.pop(queue):
                if isinstance(handle, EmbedqError):
                    stored(handle)
                else:
                    network.puts.add(handle, draft, stored, self)
            if not placeholder.done():
                placeholder.set_result(None)

        network.names.queue(queue, found, create=creator)

    def should_retry(self, error: EmbedqError) -> bool:
        """Return whether to retry a failed put, and count it if so."""
        # After HostGone, the message may have been stored.
        retries = self.retries_puts and error.retryable and not isinstance(error, HostGone)
        if retries:
            self._counts["put_failed", error.code] += 1
        return retries

    def put_done(self, then: PutCallback | None, result: Receipt | EmbedqError, size: int) -> None:
        """Remove a finished put from the pending counts and report its result."""
        self.pending_puts -= 1
        self.completed_puts += 1
        self.pending_bytes -= size
        if self.is_closed and isinstance(result, EmbedqError):
            self._counts["put_failed", "gone"] += 1
        self._complete(then, result)

    @property
    def is_storing(self) -> bool:
        """Whether a put is pending that does not wait for room in a queue."""
        return self.pending_puts > self._network.puts.waiting_for_room(self)

    def _check_put(self, queue: str, size: int) -> EmbedqError | None:
        if size > self._max_body_bytes:
            return LimitExceeded(
                f"queue {queue!r}: body of {size} bytes exceeds "
                f"message_bytes={self._max_body_bytes}",
                limit="message_bytes",
            )
        return self._check_right("put", queue)

    def _check_right(self, right: str, queue: str | None) -> NotAllowed | None:
        if self.may(right, queue):
            return None
        identity = self._owner.identity
        client = "an unauthenticated client" if identity is None else repr(identity.name)
        return NotAllowed(f"{client} does not have the {right!r} right for queue {queue!r}")

    @property
    def capacity(self) -> int:
        """The number of additional deliveries that the client may hold."""
        return sys.maxsize if self._is_shared else self._owner.limits.unacked - len(self.held)

    @property
    def is_backpressured(self) -> bool:
        """Whether deliveries are suspended because the client reads too slowly."""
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
        """Subscribe to a consumer group. Its subscriptions are served round-robin.

        Args:
            queue: The queue name.
            deliver: Called with each delivery.
            group: The consumer group.
            window: The maximum number of unsettled deliveries.
            credit: The total number of deliveries, until the credit is set again.
            create: Whether to create a missing queue.
            failed: Called if an error closes the subscription, such as removal of the group.

        Returns:
            The subscription. Its `window` and `credit` can be changed at any time.
        """
        if self._is_shared and window is None:
            window = self._owner.limits.unacked
        subscription = Subscription(self, deliver, failed, window, credit)
        refusal = self._check_right("consume", queue)
        limit = self._owner.limits.subscriptions
        if len(self.subscriptions) >= limit and not self._is_shared:
            text = f"connection has reached the limit subscriptions={limit}"
            refusal = refusal or NotAllowed(text, limit="subscriptions")
        self.subscriptions.add(subscription)
        if self._is_stopping:
            subscription.close()
            return subscription

        def found(handle: GroupHandle | EmbedqError) -> None:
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
        """Claim messages that are ready now, without waiting for more.

        Args:
            queue: The queue name.
            most: The maximum number of messages. They count against no subscription window.
            then: Called with a list of deliveries, which may be empty, or with the error.
            group: The consumer group.
            create: Whether to create a missing queue.
        """
        refusal = self._check_right("consume", queue)
        self._begin()
        taken = partial(self._taken, then)

        def found(handle: GroupHandle | EmbedqError) -> None:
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

    def take_successors(
        self, held: Sequence[Delivery], limit: int, then: Callable[[TakeResult], object]
    ) -> None:
        """Claim the messages that follow held ones in their ordering keys.

        This lets a transport send many messages of one key in a single response. A successor can
        only be acked or released, and no later than the first held message of its key.

        Args:
            held: Deliveries of one group in claim order, including earlier successors.
            limit: The maximum number of messages.
            then: Called with a list of deliveries. A key's successors stop before a message that
                is delayed or was delivered before, which only `take` can claim.
        """
        self._begin()
        limit = min(limit, self.capacity)
        if held and limit > 0:
            request = TakeRequest(self, limit, partial(self._taken, then))
            self._network.start(held[0].dispatcher.take_successors(request, held))
        else:
            self._taken(then, [])

    def _taken(self, then: Callable[[TakeResult], object], result: TakeResult) -> None:
        if self.is_closed:
            release_all(result)
        self._complete(partial(pass_or_release, then), result)

    def settle_by_id(
        self,
        queue: str,
        message_id: str,
        ending: Disposition = ACK,
        then: SettleCallback | None = None,
        *,
        group: str = "default",
    ) -> None:
        """Settle a message by id, whether or not a client holds it.

        If a client of this process holds it, the settlement is batched with others and frees that
        client's window slot.

        Args:
            queue: The queue name.
            message_id: The message id.
            ending: The disposition. The default is an ack.
            then: Called with None once durable, or with an error such as `UnknownMessage`.
            group: The consumer group.
        """
        network = self._network
        refusal = self._check_right("consume", queue)
        self._begin()
        settled = partial(self._complete, then)

        def found(handle: GroupHandle | EmbedqError) -> None:
            if isinstance(handle, EmbedqError):
                settled(handle)
                return
            if network.backend.ids.earlier:  # a delivery of a replaced database can fill a window
                for subscription in self.subscriptions:
                    held = subscription.find(message_id)
                    if held is not None and held.queue == queue and not held.lease.token:
                        held.settle(ending, settled)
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
            admin = network.backend.admin
            network.call(lambda: _settle_unheld(admin, queue, group, seq, ending), settled)

        if refusal is not None:
            network.soon(partial(found, refusal))
        else:
            network.names.group(queue, group, found, create=None)

    def find(self, queue: str, group: str, then: Callable[[EmbedqError | None], object]) -> None:
        """Check that a group exists, without creating it. Successful lookups are cached.

        Args:
            queue: The queue name.
            group: The consumer group.
            then: Called with None, or with an error such as `GroupNotFound`.
        """
        refusal = self._check_right("consume", queue)
        self._begin()

        def found(handle: GroupHandle | EmbedqError) -> None:
            self._complete(then, handle if isinstance(handle, EmbedqError) else None)

        if refusal is not None:
            self._network.soon(partial(found, refusal))
        else:
            self._network.names.group(queue, group, found, create=None, create_group=False)

    def remove_group(
        self, queue: str, group: str, then: Callable[[EmbedqError | None], object] | None = None
    ) -> None:
        """Remove a group, fail its subscriptions and delete messages no other group needs.

        Args:
            queue: The queue name.
            group: The consumer group.
            then: Called with None or the error.
        """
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
        """Create a queue or change its settings.

        Args:
            queue: The queue name.
            then: Called with None or the error.
            **changes: The `QueuePolicy` fields to set.
        """
        making = self._queue_creator

        def make() -> None:
            making.declare(queue, changes)

        self.call(make, then, right="manage", queue=queue)

    def queues(self, then: Callable[[list[str] | EmbedqError], object]) -> None:
        """Pass the names of all queues to `then`, without waiting for earlier operations."""
        self._begin()
        self._network.call(self.admin.queues, partial(self._complete, then))

    def call(
        self,
        function: Callable[[], T],
        then: Callable[[T | EmbedqError], object] | None = None,
        *,
        right: str | None = None,
        queue: str | None = None,
    ) -> None:
        """Run a blocking function, such as an `admin` method, in a worker thread.

        The function sees the effect of earlier settlements, including automatic acks.

        Args:
            function: The function to run.
            then: Called on the loop with the return value or the error.
            right: A right that the client must have.
            queue: The queue for which it must have that right.
        """
        refusal = None if right is None else self._check_right(right, queue)
        self._begin()
        done = partial(self._complete, then)
        if refusal is not None:
            self._network.soon(partial(done, refusal))
        else:
            self._network.after_settlements(partial(self._network.call, function, done))

    @property
    def is_busy(self) -> bool:
        """Whether there are pending operations, held deliveries or subscriptions."""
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
        """Pass a delivery to the session, or release it if the connection has closed."""
        if self.is_closed:
            delivery.release()
        else:
            self.has_consumed = True
            self._owner.run_callback(lambda: subscription.run_deliver(delivery))

    def subscription_failed(self, subscription: Subscription, error: EmbedqError) -> None:
        """Notify the session that an error closed a subscription."""
        failed = subscription.failed
        if failed is not None and not self.is_closed:
            self._owner.run_callback(lambda: failed(error))

    def wake_dispatchers(self) -> None:
        """Resume deliveries to all subscriptions."""
        for subscription in self.subscriptions:
            if subscription.dispatcher is not None:
                subscription.dispatcher.wake()

    def end_subscriptions(self) -> None:
        """Close all subscriptions. Held deliveries stay leased."""
        for subscription in list(self.subscriptions):
            subscription.close()

    def stop_deliveries(self) -> None:
        """Close all subscriptions, and also later ones, because the listener is stopping."""
        self._is_stopping = True
        self.end_subscriptions()

    def close(self) -> None:
        """Close all subscriptions, release held deliveries and cancel puts unless retried."""
        self.is_closed = True
        for subscription in list(self.subscriptions):
            subscription.close()
            subscription.clear_callbacks()
        for delivery in list(self.held):
            delivery.release()
        # Break the reference cycle, so that the connection is freed without a GC run.
        self._owner = _ClosedOwner(self._network.null_creator)
        if not self.retries_puts:
            self._network.puts.cancel_blocked(self)


def _settle_unheld(admin: Admin, queue: str, group: str, seq: int, ending: Disposition) -> None:
    """Settle a message that no client of this process holds. Blocks."""
    action, detail = _action_and_detail(ending)
    by = (ending.by,) if isinstance(ending, Rejected) else ()
    admin.settle_by_id(queue, group, seq, action, detail, *by)


def _action_and_detail(ending: Disposition) -> tuple[str, str]:
    """Convert a disposition to the arguments of `Admin.settle_by_id`."""
    if ending == ACK:
        return "ack", ""
    if isinstance(ending, Rejected):
        return "reject", ending.detail
    return "release" if isinstance(ending, Released) else "nack", ""
