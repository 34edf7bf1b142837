"""Deliveries, subscriptions, and the dispatcher that connects them to a consumer group.

One dispatcher serves all network clients of a group. It combines the settlements of one loop
iteration and the next claim into one commit, and claims only what clients have capacity for.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from embedq.broker.backend import Backend, GroupHandle
from embedq.broker.claims.successors import KeyHead
from embedq.broker.dispositions import ACK, RELEASED, Ack, Disposition, Nack, Rejected, Released
from embedq.broker.state import Lease
from embedq.envelope.headers import decode_headers
from embedq.errors import EmbedqError, GroupNotFound, NoHost, StaleLease
from embedq.message import ErrorInfo
from embedq.net.errors import as_error, log_callback_error
from embedq.net.pacing import WaitBudget

#: Called with None once a settlement is durable, or with an error such as StaleLease.
SettleCallback = Callable[[EmbedqError | None], object]


class Subscriber(Protocol):
    """The part of `Access` that deliveries and subscriptions use."""

    held: set[Delivery]
    subscriptions: set[Subscription]

    @property
    def protocol(self) -> str:
        """The protocol name."""

    @property
    def peer(self) -> str:
        """The client's address."""

    @property
    def capacity(self) -> int:
        """The number of additional deliveries the client may hold."""

    @property
    def is_backpressured(self) -> bool:
        """Whether deliveries to the client are suspended."""

    def dispatch(self, subscription: Subscription, delivery: Delivery) -> None:
        """Pass a delivery to the session."""

    def subscription_failed(self, subscription: Subscription, error: EmbedqError) -> None:
        """Notify the session that an error closed a subscription."""

    def wake_dispatchers(self) -> None:
        """Resume deliveries to all of the client's subscriptions."""


class DispatcherContext(Protocol):
    """The part of `Network` that dispatchers use."""

    backend: Backend

    def is_alive(self) -> bool:
        """Return whether the listener thread is running."""

    def soon(self, call: Callable[[], object]) -> None:
        """Schedule a callback for the next loop iteration."""

    def start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine as a task."""

    def forget(self, dispatcher: Dispatcher) -> None:
        """Drop the dispatcher of a removed group."""


class Delivery:
    """A message leased to a network client. The lease is renewed until it is settled."""

    __slots__ = ("dispatcher", "holder", "is_settled", "lease", "subscription")

    def __init__(
        self,
        dispatcher: Dispatcher,
        lease: Lease,
        holder: Subscriber,
        subscription: Subscription | None,
    ) -> None:
        self.dispatcher = dispatcher
        self.lease = lease
        #: The `Access` of the connection or listener that holds the delivery.
        self.holder = holder
        #: None if the delivery came from `Access.take`.
        self.subscription = subscription
        self.is_settled = False

    @property
    def body(self) -> bytes:
        """The message body."""
        return self.lease.message.body

    @property
    def id(self) -> str:
        """The message id: 32 hexadecimal characters, the same in every delivery."""
        return (self.lease.ids or self.dispatcher.backend.ids).encode(self.lease.seq)

    @property
    def seq(self) -> int:
        """The message's sequence number."""
        return self.lease.seq

    @property
    def queue(self) -> str:
        """The queue name."""
        return self.lease.group.queue.name

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return self.lease.attempt

    @property
    def max_attempts(self) -> int | None:
        """The attempt limit, or None if there is none."""
        return self.lease.max_attempts or None

    @property
    def headers(self) -> Mapping[str, str]:
        """The message headers. Empty if they cannot be decoded."""
        raw = self.lease.message.headers
        if raw is None:
            return {}
        try:
            return decode_headers(raw)
        except (msgspec.MsgspecError, UnicodeDecodeError, TypeError):
            return {}  # corrupt headers must not block the message

    @property
    def priority(self) -> int:
        """The priority, from 0 to 9."""
        return self.lease.message.priority

    @property
    def ordering_key(self) -> str | None:
        """The ordering key."""
        return self.lease.message.key

    @property
    def put_at_ms(self) -> int:
        """The put time in milliseconds since the epoch."""
        return self.lease.message.put_at

    @property
    def expires_at_ms(self) -> int | None:
        """The expiry time in milliseconds since the epoch, or None."""
        return self.lease.message.expires

    @property
    def kind(self) -> int:
        """The body encoding, one of the constants in `embedq.payload`."""
        return self.lease.message.kind

    def forget_content(self) -> None:
        """Drop the body and headers to save memory. The delivery can still be settled."""
        self.lease.message = self.lease.message._replace(body=b"", headers=None)

    def detach(self) -> None:
        """Remove the delivery from its holder and subscription, freeing their capacity."""
        holder = self.holder
        was_full = holder.capacity <= 0
        holder.held.discard(self)
        if self.subscription is not None and self.subscription.held.get(self.seq) is self:
            del self.subscription.held[self.seq]
        if was_full:
            holder.wake_dispatchers()  # the `unacked` limit also blocked its other queues

    def move(self, subscription: Subscription) -> None:
        """Transfer the delivery to another subscription, which may belong to another client."""
        self.detach()
        self.holder, self.subscription = subscription.access, subscription
        subscription.access.held.add(self)
        subscription.track(self)

    def settle(self, ending: Disposition, then: SettleCallback | None = None) -> None:
        """Settle the delivery and free its window slot immediately.

        Args:
            ending: The disposition.
            then: Called with None once the settlement is durable, or with the error. A second
                settlement has no effect and reports `StaleLease`.
        """
        self.dispatcher.settle(self, ending, then)

    def ack(self, then: SettleCallback | None = None) -> None:
        """Acknowledge the message. See `settle` for `then`."""
        self.settle(ACK, then)

    def nack(
        self,
        why: str,
        *,
        delay_s: float = 0.0,
        tail: bool = False,
        then: SettleCallback | None = None,
    ) -> None:
        """Fail this attempt. The message is retried, or dead-lettered after its last attempt.

        Args:
            why: The reason, stored together with the protocol and peer.
            delay_s: Seconds until the retry.
            tail: Whether to retry after all waiting messages.
            then: See `settle`.
        """
        error = ErrorInfo.capped(self.holder.protocol, f"{self.holder.peer}: {why}")
        self.settle(Nack(error, delay_s, tail=tail), then)

    def reject(self, why: str, then: SettleCallback | None = None) -> None:
        """Dead-letter the message, recording the reason `why`, the protocol and the peer."""
        holder = self.holder
        detail = f"{holder.protocol} {holder.peer}: {why}"
        self.settle(Rejected(detail=detail, by=holder.protocol), then)

    def release(self, then: SettleCallback | None = None) -> None:
        """Return the message to the queue without counting an attempt."""
        self.settle(RELEASED, then)

    def auto_ack(self, gone: bool) -> None:  # noqa: FBT001  # a WriteCallback
        """Ack the message if its bytes reached the client (`gone`), otherwise release it.

        Use it as the write callback: `connection.write(data, delivery.auto_ack)`.
        """
        self.settle(ACK if gone else RELEASED)


TakeResult = list[Delivery] | EmbedqError


def pass_or_release(then: Callable[[TakeResult], object], result: TakeResult) -> None:
    """Call `then(result)`, and release the deliveries if it raises."""
    try:
        then(result)
    except BaseException:
        release_all(result)
        raise


def release_all(result: TakeResult) -> None:
    """Release the deliveries of a take, if there are any."""
    if not isinstance(result, EmbedqError):
        for delivery in result:
            delivery.release()


_RETRY_DELAYS_S: Final = (0.05, 2.0)
#: The longest retry delay without a host, so that deliveries resume soon after a failover.
_NO_HOST_DELAY_S: Final = 0.25
#: Messages per claim.
_INITIAL_CLAIM, _MAX_CLAIM = 16, 256
#: Total body sizes of a claim at which the size of the next claim is adjusted.
_SHRINK_ABOVE_BYTES, _GROW_BELOW_BYTES = 4 << 20, 1 << 20


class Subscription:
    """A client's subscription to a consumer group, as returned by `Access.subscribe`."""

    def __init__(
        self,
        access: Subscriber,
        deliver: Callable[[Delivery], object],
        failed: Callable[[EmbedqError], object] | None,
        window: int | None,
        credit: int | None,
    ) -> None:
        self.access = access
        self.deliver = deliver
        self.failed = failed
        self.held: dict[int, Delivery] = {}
        self.is_open = True
        self.dispatcher: Dispatcher | None = None
        self._window = window
        self._credit = credit

    @property
    def window(self) -> int | None:
        """The maximum number of unsettled deliveries, or None for the connection's limit."""
        return self._window

    @window.setter
    def window(self, limit: int | None) -> None:
        self._window = limit
        self._changed()

    @property
    def credit(self) -> int | None:
        """The number of remaining deliveries, or None for no limit. Settling adds no credit."""
        return self._credit

    @credit.setter
    def credit(self, remaining: int | None) -> None:
        self._credit = remaining
        self._changed()

    @property
    def free(self) -> int:
        """The number of deliveries that the subscription can accept now."""
        return 0 if self.access.is_backpressured else self.demand

    @property
    def demand(self) -> int:
        """Like `free`, but regardless of whether the client has read the earlier deliveries."""
        if not self.is_open:
            return 0
        limit = self.access.capacity
        if self._window is not None:
            limit = min(limit, self._window - len(self.held))
        if self._credit is not None:
            limit = min(limit, self._credit)
        return max(0, limit)

    def find(self, message_id: str) -> Delivery | None:
        """Return the held delivery with this message id, or None."""
        if self.dispatcher is None:
            return None
        current = self.dispatcher.backend.ids
        for ids in (current, *current.earlier):
            with suppress(EmbedqError):  # malformed id, or one from another database
                found = self.held.get(ids.decode(message_id))
                if found is not None and found.id == message_id:
                    return found
        return None

    def release(self) -> None:
        """Release all held deliveries without counting an attempt."""
        for delivery in list(self.held.values()):
            delivery.release()

    def close(self) -> None:
        """Stop deliveries. Held deliveries stay leased until they are settled."""
        if self.is_open:
            self.is_open = False
            self.access.subscriptions.discard(self)
            self._changed()

    def clear_callbacks(self) -> None:
        """Drop the references to the session of a closed connection."""
        self.deliver, self.failed = _ignore, None

    def _changed(self) -> None:
        if self.dispatcher is not None:
            self.dispatcher.wake()

    def run_deliver(self, delivery: Delivery) -> None:
        """Call `deliver`, and release the delivery if it raises."""
        try:
            self.deliver(delivery)
        except BaseException:
            delivery.release()
            raise

    def track(self, delivery: Delivery) -> None:
        """Count a delivery against the window and the credit."""
        self.held[delivery.seq] = delivery
        if self._credit is not None:
            self._credit -= 1


def _ignore(delivery: Delivery) -> None:
    """Replace the `deliver` callback of a closed connection."""


class TakeRequest(NamedTuple):
    """A request for up to `limit` messages that are ready now."""

    access: Subscriber
    limit: int
    then: Callable[[list[Delivery] | EmbedqError], object]


class _Settlement(NamedTuple):
    lease: Lease
    disposition: Disposition
    then: SettleCallback | None


class Dispatcher:
    """Claims and settles messages for all network clients of one consumer group."""

    def __init__(self, network: DispatcherContext, group: GroupHandle) -> None:
        self.backend: Backend = network.backend
        self.group = group
        #: All deliveries that clients hold, by seq.
        self.held: dict[int, Delivery] = {}
        self.wait_budget = WaitBudget()
        self._network = network
        self._subscriptions: deque[Subscription] = deque()
        self._takes: deque[TakeRequest] = deque()
        self._settlements: list[_Settlement] = []
        #: Completes when the settlements that were queued so far have been committed or failed.
        self.settled: asyncio.Future[None] | None = None
        self._successors: set[Lease] = set()
        self._has_new_subscription = False
        self._claim_limit = _INITIAL_CLAIM
        self._changed = asyncio.Event()
        self._claiming: asyncio.Task[None] | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def has_consumers(self) -> bool:
        """Whether a client polled or was served recently, or a subscription has demand."""
        return self.wait_budget.is_active or any(each.demand for each in self._subscriptions)

    def subscribe(self, subscription: Subscription) -> None:
        """Add a subscription to the rotation."""
        subscription.dispatcher = self
        self._subscriptions.append(subscription)
        self._has_new_subscription = True
        self.wake()

    def take(self, take: TakeRequest) -> None:
        """Queue a request for messages that are ready now."""
        self._takes.append(take)
        self.wait_budget.mark_active()
        self.wake()

    async def take_successors(self, take: TakeRequest, held: Sequence[Delivery]) -> None:
        """Implement `Access.take_successors`."""
        first = {each.ordering_key: each.lease for each in reversed(held)}
        last = {each.ordering_key: each.seq for each in held}
        last.pop(None, None)
        heads = [KeyHead(first[key].seq, first[key].token, seq) for key, seq in last.items()]
        group, claim = self.group, self.backend.admin.claim_successors
        try:
            claimed = await asyncio.to_thread(
                claim, group.queue.name, group.name, heads, take.limit
            )
        except Exception as error:  # noqa: BLE001
            # Successors are optional. The next ordinary claim reports a lasting error.
            as_error(error)
            claimed = []
        deliveries = []
        for counter, message in claimed:
            lease = Lease(held[0].lease.group, message.seq, 1, counter, 0.0)
            lease.message, lease.ids = message, held[0].lease.ids
            self._successors.add(lease)
            deliveries.append(self._deliver(lease, take.access, None))
        take.then(deliveries)

    async def _settle_successors(self, settlements: list[_Settlement]) -> list[_Settlement]:
        """Commit the settlements of successors, and return the others."""
        selected = [each for each in settlements if each.lease in self._successors]
        if not selected:
            return settlements
        others = [each for each in settlements if each.lease not in self._successors]
        acked: dict[int, int] = {}
        released: dict[int, int] = {}
        for lease, disposition, _ in selected:
            self._successors.discard(lease)
            (acked if isinstance(disposition, Ack) else released)[lease.seq] = lease.token
        group, settle = self.group, self.backend.admin.settle_successors
        failure = None
        try:
            stale = await asyncio.to_thread(settle, group.queue.name, group.name, acked, released)
        except Exception as error:  # noqa: BLE001  # the broker redelivers them in order
            stale, failure = [], as_error(error)
        for each in selected:
            self._report(each, _stale(each) if each.lease.seq in stale else failure)
        return others

    def settle(
        self, delivery: Delivery, disposition: Disposition, then: SettleCallback | None
    ) -> None:
        """Queue a settlement for the next commit."""
        if delivery.is_settled:
            if then is not None:
                stale = StaleLease(f"message {delivery.seq} was already settled")
                self._network.soon(lambda: then(stale))
            return
        delivery.is_settled = True
        if self.held.get(delivery.seq) is delivery:  # a new database repeats seqs
            del self.held[delivery.seq]
        delivery.detach()
        self._enqueue(_Settlement(delivery.lease, disposition, then))

    def _enqueue(self, settlement: _Settlement) -> None:
        if not self._settlements:
            self.settled = asyncio.get_running_loop().create_future()
        self._settlements.append(settlement)
        self.wake()

    def wake(self) -> None:
        """Make the main task check for work, starting it if necessary."""
        self._changed.set()
        if self._task is None:
            self._task = self._network.start(self._serve())

    async def _serve(self) -> None:
        try:
            while True:
                # Yield first, so that all requests of this loop iteration are batched.
                await asyncio.sleep(0)
                self._changed.clear()
                self._remove_closed()
                free = self._capacity()
                # Claims for a new subscription start to wait only after an empty one. Until then,
                # they are ordered with takes, so an empty take proves that nothing was ready for
                # the subscription either.
                is_new = self._has_new_subscription and free and not self._claiming
                self._has_new_subscription = False
                if self._settlements or self._takes or is_new:
                    settled = self.settled
                    try:
                        may_have_more = await self._step(0 if self._claiming else free)
                    finally:
                        if settled is not None and not settled.done():
                            settled.set_result(None)
                    if is_new and may_have_more:
                        self._has_new_subscription = True
                elif free and self._claiming is None:
                    self._claiming = self._network.start(self._claim(free))
                elif self._claiming is not None and not free:
                    self._claiming.cancel()
                    await asyncio.wait([self._claiming])
                elif not self._subscriptions and self._claiming is None:
                    return
                else:
                    await self._changed.wait()
        except Exception:  # noqa: BLE001  # restarted below
            log_callback_error()
            await asyncio.sleep(_RETRY_DELAYS_S[0])
        finally:
            self._task = None
        self.wake()

    def _remove_closed(self) -> None:
        gone = [each for each in self._subscriptions if not each.is_open]
        for subscription in gone:
            self._subscriptions.remove(subscription)

    def _capacity(self) -> int:
        return min(self._claim_limit, sum(each.free for each in self._subscriptions))

    async def _claim(self, limit: int) -> None:
        """Wait for messages in a separate task, so that the main task can keep settling."""
        try:
            leases = await self._settle_and_claim([], limit, None)
            self._dispatch(leases, ())
        except EmbedqError as error:
            self._fail(error)
        except Exception:  # noqa: BLE001  # the main task claims again
            log_callback_error()
            await asyncio.sleep(_RETRY_DELAYS_S[0])
        finally:
            self._claiming = None
            self._changed.set()

    async def _step(self, free: int) -> bool:
        """Apply the queued settlements and claim messages in one commit.

        If any settlement is a release, nothing is claimed: a claim in the same commit would skip
        the released message and deliver out of order. Takes also wait for settlements that
        can make a message ready: nacks, and those that unblock an ordering key.

        Returns:
            Whether more messages may be ready: False after an empty claim or an error.
        """
        settlements, self._settlements = self._settlements, []
        takes: list[TakeRequest] = []
        acked = [len(lease.message.body) for lease, how, _ in settlements if isinstance(how, Ack)]
        now = asyncio.get_running_loop().time
        started = now()
        if self._successors:
            settlements = await self._settle_successors(settlements)
        if any(isinstance(each.disposition, Released) for each in settlements) or (
            self._takes and any(map(_makes_ready, settlements))
        ):
            free = 0
            self._changed.set()
        else:
            takes, self._takes = list(self._takes), deque()
        limit = free + sum(take.limit for take in takes)
        pairs = [(each.lease, each.disposition) for each in settlements]
        try:
            leases = await self._settle_and_claim(pairs, limit, 0.0, settlements)
        except EmbedqError as error:
            for take in takes:
                take.then(error)
            self._fail(error)
            return False
        if acked:
            self.wait_budget.earn(acked, now() - started)
        self._dispatch(leases, takes)
        return bool(leases) or not limit

    async def _settle_and_claim(
        self,
        pairs: list[tuple[Lease, Disposition]],
        limit: int,
        timeout: float | None,
        settlements: Sequence[_Settlement] = (),
    ) -> Sequence[Lease]:
        """Settle and claim, retrying transient errors with backoff."""
        delay = _RETRY_DELAYS_S[0]
        while True:
            try:
                if limit:
                    result = await self.backend.asettle_and_claim(
                        self.group,
                        pairs,
                        limit,
                        timeout=timeout,
                        session=self.backend.listener_session,
                        auto_renew=self._network.is_alive,
                    )
                    leases, stale = result.leases, result.stale
                else:
                    leases, stale = [], await self.backend.asettle(pairs)
            except Exception as error:
                failure = as_error(error)
                if isinstance(error, GroupNotFound) and pairs and limit:
                    limit = 0  # the group is gone, but its leases must still be settled
                elif failure.retryable or isinstance(error, MemoryError):
                    await asyncio.sleep(delay)
                    cap = _NO_HOST_DELAY_S if isinstance(error, NoHost) else _RETRY_DELAYS_S[1]
                    delay = min(2 * delay, cap)
                else:
                    for each in settlements:
                        # Stop renewing the lease, so that the message is redelivered.
                        self.backend.stop_auto_renew(each.lease)
                        self._report(each, failure)
                    raise failure from error
            else:
                gone = set(stale)
                for each in settlements:
                    self._report(each, _stale(each) if each.lease in gone else None)
                return leases

    def _report(self, settlement: _Settlement, result: EmbedqError | None) -> None:
        """Run a settlement's callback. An exception in it does not affect other clients."""
        if settlement.then is None:
            return
        try:
            settlement.then(result)
        except BaseException:  # noqa: BLE001
            log_callback_error()

    def _dispatch(self, leases: Sequence[Lease], takes: Sequence[TakeRequest]) -> None:
        """Distribute claimed messages. Those left over, also after an error, are released."""
        if leases or takes:
            self.wait_budget.mark_active()
        rest, unanswered = deque(leases), deque(takes)
        try:
            self._distribute(rest, unanswered)
        finally:
            self._takes.extendleft(reversed(unanswered))
            for lease in rest:
                unused = self.held.get(lease.seq)
                if unused is None or unused.lease is not lease:
                    self._enqueue(_Settlement(lease, RELEASED, None))
                else:
                    unused.release()

    def _distribute(self, leases: deque[Lease], takes: deque[TakeRequest]) -> None:
        """Remove each lease and take request from its deque once it has been served.

        A claim can return fewer messages than are ready, for example after large bodies. Only an
        empty claim therefore gives empty results. Otherwise, unserved takes share the next claim.
        """
        self._adjust_claim_limit(len(leases), sum([len(lease.message.body) for lease in leases]))
        is_empty = not leases
        while takes and (leases or is_empty):
            take = takes[0]
            result = [
                self._deliver(lease, take.access, None) for lease in islice(leases, take.limit)
            ]
            for _ in result:
                leases.popleft()
            takes.popleft().then(result)
        while leases and (subscription := self._next_subscription()) is not None:
            delivery = self._deliver(leases[0], subscription.access, subscription)
            subscription.track(delivery)
            leases.popleft()
            subscription.access.dispatch(subscription, delivery)

    def _deliver(
        self, lease: Lease, access: Subscriber, subscription: Subscription | None
    ) -> Delivery:
        delivery = Delivery(self, lease, access, subscription)
        self.held[lease.seq] = delivery
        access.held.add(delivery)
        return delivery

    def _next_subscription(self) -> Subscription | None:
        """Return the next subscription with capacity, in round-robin order."""
        waiting = self._subscriptions
        for _ in range(len(waiting)):
            subscription = waiting[0]
            waiting.rotate(-1)
            if subscription.free:
                return subscription
        return None

    def _adjust_claim_limit(self, count: int, size: int) -> None:
        """Claim fewer messages when bodies are large, since a claim is held in memory."""
        if size > _SHRINK_ABOVE_BYTES:
            self._claim_limit = max(1, self._claim_limit // 4)
        elif count >= self._claim_limit and size < _GROW_BELOW_BYTES:
            self._claim_limit = min(_MAX_CLAIM, self._claim_limit * 2)

    def _fail(self, error: EmbedqError) -> None:
        """Close all subscriptions after a permanent error."""
        if isinstance(error, GroupNotFound):
            self._network.forget(self)
        subscriptions, self._subscriptions = list(self._subscriptions), deque()
        for subscription in subscriptions:
            subscription.close()
            subscription.access.subscription_failed(subscription, error)


def _makes_ready(settlement: _Settlement) -> bool:
    return isinstance(settlement.disposition, Nack) or settlement.lease.message.key is not None


def _stale(settlement: _Settlement) -> StaleLease:
    return StaleLease(
        f"lease on message {settlement.lease.seq} has expired or was already settled"
    )
