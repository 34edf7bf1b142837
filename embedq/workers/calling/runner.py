"""Decode messages, call the handler and determine the settlements. Used by every pool."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from time import perf_counter
from types import AsyncGeneratorType, CoroutineType, GeneratorType, TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast
from weakref import ref

from embedq import tracing
from embedq.broker.backend import Backend, GroupHandle
from embedq.broker.dispositions import (
    ACK,
    RELEASED,
    RELEASED_TO_TAIL,
    AckWithResult,
    Disposition,
    Nack,
    Rejected,
    without_repeat,
)
from embedq.broker.monitoring.consumer_metrics import ConsumerMetrics
from embedq.broker.monitoring.processes import StuckCall
from embedq.broker.redaction.redaction import redact_error, safe_redactor
from embedq.broker.settlement.delivery import Delivery
from embedq.broker.state import Lease
from embedq.decisions import Snooze, snooze_in
from embedq.envelope.lifecycle import Outcome
from embedq.errors import (
    EmbedqError,
    ForkedBroker,
    GroupNotFound,
    InvalidPayload,
    StaleLease,
    StorageError,
    StoreClosed,
)
from embedq.payload import decode
from embedq.policy import Rng
from embedq.support.imports import imported_module
from embedq.support.locks import new_lock
from embedq.telemetry.propagation import common_headers, set_variables
from embedq.workers.calling import exit_refusals
from embedq.workers.calling.batches import Batch
from embedq.workers.calling.cancellation_watch import CancellationWatch
from embedq.workers.calling.invocation import CancelReason, Invocation, KeepCall, Settlements
from embedq.workers.consumer.groups import KnownGroup, restore_group
from embedq.workers.consumer.routes import Route
from embedq.workers.consumer.spec import ConsumerSpec
from embedq.workers.hooks.hooks import Hooks, PreserveError
from embedq.workers.integrations.sentry_scopes import fork_scopes
from embedq.workers.outcomes import (
    REJECTED_BY,
    AttemptInfo,
    OutcomePolicy,
    describe_error,
    returned_decision,
)
from embedq.workers.reporting.attempt_log import AttemptLog, LogForwarding

if TYPE_CHECKING:
    from embedq.ipc.client.handles import RemoteGroup, RemoteLease
    from embedq.tracing.spans import MessageTracer

_TEXT_CHARS: Final = 200
#: The retry delay after an error in embedq itself.
_INTERNAL_ERROR_DELAY_S: Final = 5.0


class Runner:
    """Runs the handler of one consumer. Thread-safe."""

    def __init__(
        self,
        backend: Backend,
        group: GroupHandle,
        spec: ConsumerSpec,
        rng: Rng | None = None,
        hooks: Hooks | None = None,
        *,
        keep_call: KeepCall | None = None,
        on_fatal_error: Callable[[Runner, EmbedqError], object] | None = None,
        log_forwarding: LogForwarding | None = None,
    ) -> None:
        self.backend = backend
        self.group = group
        self.spec = spec
        self.hooks = hooks or Hooks()
        self.attempt_log = AttemptLog(backend, spec, self.hooks, log_forwarding)
        self.metrics = ConsumerMetrics(spec.queue, spec.group)
        #: When any thread of the consumer may next report that there is no host.
        self.report_no_host_at = float("-inf")
        self.is_group_deleted = False
        #: The first thread that finds that `batch_per_key` has no effect acquires it, and warns.
        self.per_key_warning = new_lock()
        #: One item for each call of `record_commit`: the number of messages that it released.
        self.commits: list[int] = []
        #: The leases of abandoned calls that the drain has deliberately left unsettled.
        self.kept_leases: set[Lease] = set()
        #: See `ConsumerManager.keep_call`.
        self.keep_call = keep_call
        self._on_fatal_error = on_fatal_error
        #: The seqs of the messages whose handler has failed because the process is exiting.
        self._refused: set[int] = set()
        self._queue_id = group.queue.id  # the handle changes when the queue is created again
        self._restore_lock = new_lock()
        self._rng = rng
        self._type = spec.body_type
        self._harness = spec.harness
        self._wants_delivery = spec.signature.wants_delivery
        self._takes_body = spec.signature.takes is not None
        self._pid = os.getpid()
        self.read_policy()

    def read_policy(self) -> None:
        """Read the retry policy, which a later declaration of the queue can change."""
        spec = self.spec
        policy = spec.effective_retry(spec.options.retry)
        self.outcomes = OutcomePolicy(policy, self._rng, self.backend.limits)
        self._route = Route(
            spec.signature.call, spec.signature.is_async, spec.options.timeout, policy
        )

    @property
    def known_group(self) -> KnownGroup:
        """What is needed to restore the group."""
        return KnownGroup(self.group.id, self._queue_id, self.group.queue.policy)

    def restore_group(self) -> None:
        """Continue with a new group, because the database has lost the current one. Blocks."""
        with self._restore_lock:  # so that only one thread logs it
            group = restore_group(self.backend, self.spec, self.known_group)
            self.group, self._queue_id = group, group.queue.id

    def new_invocation(self, leases: Sequence[Lease]) -> Invocation:
        """Select the route for a handler call that is about to start, and set its deadline."""
        router = self.spec.router
        route = (router and router.route(leases[0].message.body)) or self._route
        if self._refused and all(lease.seq in self._refused for lease in leases):
            route = exit_refusals.skip_handler(route)
        invocation = Invocation(leases, route)
        if route.timeout is not None:
            invocation.deadline = self.backend.monotonic() + route.timeout
        return invocation

    def run(self, invocation: Invocation) -> Settlements:
        """Call a `def` handler and return the settlements."""
        arguments = self.decode_arguments(invocation)
        if arguments is None:
            return invocation.undecoded
        if self._harness is not None:
            return self._harness.call(
                self, invocation, partial(self._invoke, invocation, arguments)
            )
        try:
            value = self._invoke(invocation, arguments)
        except BaseException as error:  # noqa: BLE001 - any exception fails the attempt
            return self.raised(invocation, error)
        return self.returned(invocation, value)

    def _invoke(self, invocation: Invocation, arguments: tuple[Any, Any]) -> object:
        """Call a `def` handler with hooks, metrics and tracing."""
        call = invocation.route.call
        if self.hooks.encloses_handlers or invocation.route.stores_logs:
            call = self._enclosed(invocation, self.hooks.call)
        if imported_module("sentry_sdk") and (scopes := fork_scopes()) is not None:
            invocation.sentry_scopes = scopes
            call = partial(scopes.call, call)
        started = self._record_start(invocation)
        try:
            if (tracer := tracing.tracer) is None:
                return call(*arguments)
            with self._span(tracer, invocation) as record_result:
                return record_result(call(*arguments))
        finally:
            self.metrics.run.observe(perf_counter() - started)

    def _enclosed(
        self, invocation: Invocation, with_hooks: Callable[..., Any]
    ) -> Callable[..., Any]:
        """Set the propagated variables in the call's own context, and return what to call."""
        route, hooks = invocation.route, self.hooks
        if hooks.variables:
            headers = common_headers([lease.message.headers for lease in invocation.leases])
            set_variables(hooks.variables, headers)
        call = partial(with_hooks, route.call) if hooks.around else route.call
        return call if route.enclose is None else route.enclose(call)

    def _record_start(self, invocation: Invocation) -> float:
        """Record how long new messages have waited, and return the start time."""
        now_ms = self.backend.now_ms()
        for lease in invocation.leases:
            if lease.attempt == 1:
                message = lease.message
                due_ms = (
                    message.put_at if message.due is None else max(message.due, message.put_at)
                )
                self.metrics.wait.observe((now_ms - due_ms) / 1000 if now_ms > due_ms else 0.0)
        return perf_counter()

    def _span(
        self, tracer: MessageTracer, invocation: Invocation
    ) -> AbstractContextManager[Callable[[object], object]]:
        deliveries = [self._delivery(lease) for lease in invocation.leases]
        redact = partial(self._redact, invocation)
        return PreserveError(tracer.process(self.spec.queue, self.spec.group, deliveries, redact))

    def _redact(self, invocation: Invocation, text: str) -> str:
        for lease in invocation.leases:
            text = self.spec.redactor(lease.message.body)(text)
        return safe_redactor(self.backend.redact)(text)

    async def await_handler(
        self, invocation: Invocation, arguments: tuple[Any, Any]
    ) -> tuple[Any, BaseException | None]:
        """Await an `async def` handler and return (result, exception).

        Exceptions are returned because SystemExit or KeyboardInterrupt would stop the event loop.
        """
        call = invocation.route.call
        if self.hooks.encloses_handlers or invocation.route.stores_logs:
            call = self._enclosed(invocation, self.hooks.acall)
        if imported_module("sentry_sdk") and (scopes := fork_scopes()) is not None:
            invocation.sentry_scopes = scopes
            call = partial(scopes.acall, call)
        started = self._record_start(invocation)
        try:
            if (tracer := tracing.tracer) is None:
                return await call(*arguments), None
            with self._span(tracer, invocation) as record_result:
                return record_result(await call(*arguments)), None
        except BaseException as error:
            import asyncio  # noqa: PLC0415 - only async consumers load it

            if not isinstance(error, asyncio.CancelledError):
                return None, error
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            return None, RuntimeError("the handler awaited a cancelled task or future")
        finally:
            self.metrics.run.observe(perf_counter() - started)

    async def run_async(self, invocation: Invocation, arguments: tuple[Any, Any]) -> Settlements:
        """Await a handler as a task that `invocation.cancel` cancels from any thread.

        Raises:
            CancelledError: Something else has cancelled the task.
        """
        import asyncio  # noqa: PLC0415 - only async consumers load it

        task = invocation.task = asyncio.current_task()
        assert task is not None  # noqa: S101 - a coroutine always runs in a task

        def cancel_task() -> None:
            invocation.note_interruption(task)
            task.cancel()

        def cancel() -> None:
            with suppress(RuntimeError):  # The loop is closed.
                task.get_loop().call_soon_threadsafe(cancel_task)

        invocation.on_cancel = cancel
        try:
            if invocation.cancel_reason is None:
                value, error = await self.await_handler(invocation, arguments)
                if error is not None:
                    return self.raised(invocation, error)
                return self.returned(invocation, value)
        except asyncio.CancelledError:
            if invocation.cancel_reason is None:
                raise
        return self.abandoned(invocation, invocation.cancel_reason)

    def task_cancelled(self, invocation: Invocation) -> Settlements:
        """Return the settlements after the application has cancelled a handler's task."""
        # Count the attempt: a release would redeliver the message in an endless loop.
        return self.raised(invocation, RuntimeError("the handler's task was cancelled"))

    def decode_arguments(self, invocation: Invocation) -> tuple[Any, Any] | None:
        """Return (body or batch, delivery), or None if no message could be decoded."""
        if self.spec.options.batch is not None:
            return self._decode_batch(invocation)
        (lease,) = invocation.leases
        delivery: Delivery[Any] | None = (
            Delivery(self.backend, lease, self._type) if self._wants_delivery else None
        )
        try:
            if not self._takes_body:
                body = None
            elif delivery is None:
                body = decode(lease.message.kind, lease.message.body, self._type)
            else:
                body = delivery.body
        except BaseException as error:  # noqa: BLE001 - validators are user code, too
            invocation.undecoded = [(lease, self._decode_failure(lease, error))]
            return None
        if delivery is not None:
            delivery.retry = invocation.route.retry
            invocation.deliveries = (delivery,)
            if self.spec.router is not None:
                delivery.invocation = ref(invocation)
        return body, delivery

    def _decode_batch(self, invocation: Invocation) -> tuple[Any, None] | None:
        bodies = []
        kept = []
        retried_keys: set[str] = set()
        for lease in invocation.leases:
            if retried_keys and lease.key in retried_keys:
                invocation.undecoded.append((lease, RELEASED))
                continue
            try:
                bodies.append(decode(lease.message.kind, lease.message.body, self._type))
                kept.append(lease)
            except BaseException as error:  # noqa: BLE001 - as above
                invocation.undecoded.append((lease, how := self._decode_failure(lease, error)))
                if isinstance(how, Nack) and lease.key is not None:
                    retried_keys.add(lease.key)
        invocation.leases = kept
        if not kept:
            return None

        def deliveries() -> Sequence[Delivery[Any]]:
            invocation.deliveries = [self._delivery(lease) for lease in kept]
            if invocation.cancel_reason is not None:
                invocation.cancel(invocation.cancel_reason)
            return invocation.deliveries

        invocation.batch = Batch(bodies, deliveries)
        return (bodies if self.spec.signature.takes == "bodies" else invocation.batch), None

    def _delivery(self, lease: Lease) -> Delivery[Any]:
        delivery: Delivery[Any] = Delivery(self.backend, lease, self._type)
        delivery.retry = self.outcomes.policy
        return delivery

    def returned(self, invocation: Invocation, value: object) -> Settlements:
        """Return the settlements after the handler returned `value`."""
        if invocation.start_error is not None:  # A hook has suppressed it.
            return self.raised(invocation, invocation.start_error)
        if invocation.deadline is not None and self._result_is_late(invocation):
            return self.abandoned(invocation, "timeout")
        if invocation.cancel_reason is not None and _was_interrupted(invocation, value):
            invocation.is_interrupted = True
            return self.abandoned(invocation, invocation.cancel_reason)
        if value is None and invocation.batch is None and not invocation.deliveries:
            self._check_fork()
            return [(invocation.leases[0], ACK)]
        if type(value) is AckWithResult:
            self._check_fork()
            return [(invocation.leases[0], value)]
        return self._interpret(invocation, value)

    def _result_is_late(self, invocation: Invocation) -> bool:
        """Whether a strict timeout has passed, even if the pool has not noticed it yet."""
        if not invocation.route.strict_timeout or invocation.deadline is None:
            return False
        if invocation.cancel_reason is None and invocation.is_overdue(self.backend.monotonic()):
            invocation.cancel_reason = "timeout"
            self.report_timeout(invocation)
        return invocation.cancel_reason == "timeout"

    def _interpret(self, invocation: Invocation, value: object) -> Settlements:
        """Handle the less common return values. Its closures would slow down `returned`."""
        if value is None:
            return self._settlements(invocation, lambda _: ACK)
        error = _unfinished_error(self.spec, value)
        if error is not None:
            return self.raised(invocation, error)
        return self._settlements(
            invocation, lambda lease: self.outcomes.returned(value, self.attempt_info(lease))
        )

    def raised(self, invocation: Invocation, error: BaseException) -> Settlements:
        """Return the settlements after the handler raised `error`."""
        _strip_internal_frames(error)
        self._check_fork(error)
        if (snooze := snooze_in(error)) is not None:
            return self._snoozed(invocation, snooze)
        if invocation.cancel_reason in {"drain", "forced"}:
            return self._settlements(invocation, lambda _: RELEASED)
        if self._result_is_late(invocation) and isinstance(error, StaleLease):
            return self.abandoned(invocation, "timeout")  # The timeout is the actual cause.
        # A job with a start marker cannot be released, so its dead letter keeps the error.
        if exit_refusals.is_exit_refusal(error) and not invocation.leases[0].has_start_marker:
            exit_refusals.record(self._refused, invocation.leases, self.spec, self.backend.path)
            return self._settlements(invocation, lambda _: RELEASED_TO_TAIL)
        redact = partial(self._redact, invocation)
        info = describe_error(error, redact=redact)
        invocation.error = error
        # Redact first: a truncated secret might not match its pattern.
        text = f"{info.type}: {redact(info.message)[:_TEXT_CHARS]}"
        self._emit_for_message(
            invocation, "handler_failed", attempt=_attempt(invocation), error=text
        )
        outcomes = self._outcomes_for(invocation)
        is_late = invocation.cancel_reason == "timeout"
        settlements = self._settlements(
            invocation,
            lambda lease: outcomes.raised(
                error, self.attempt_info(lease), has_timed_out=is_late, redact=redact
            ),
        )
        return (
            [(lease, _timed_out(disposition)) for lease, disposition in settlements]
            if invocation.cancel_reason
            else settlements
        )

    def _snoozed(self, invocation: Invocation, snooze: Snooze) -> Settlements:
        """Return the settlements for a raised `Snooze`, which is not reported as an error."""
        if self._result_is_late(invocation):
            return self.abandoned(invocation, "timeout")
        return self._interpret(invocation, snooze)

    def abandoned(self, invocation: Invocation, cancel_reason: CancelReason) -> Settlements:
        """Return the settlements for a handler that timed out or was stopped."""
        if cancel_reason != "timeout":  # The host ignores the release of a cancelled job.
            return self._settlements(invocation, lambda _: RELEASED)
        seconds = invocation.route.timeout or 0.0
        outcomes = self._outcomes_for(invocation)
        return self._settlements(
            invocation, lambda lease: outcomes.timed_out(seconds, self.attempt_info(lease))
        )

    def _outcomes_for(self, invocation: Invocation) -> OutcomePolicy:
        """Use the policy with which the call started, unless `delivery.retry` has replaced it."""
        policy, current = invocation.route.retry, self.outcomes
        if invocation.batch is None and invocation.deliveries:
            policy = invocation.deliveries[0].retry or current.policy
        if policy is current.policy:
            return current
        return OutcomePolicy(policy, self._rng, self.backend.limits)

    def internal_error(self, leases: Sequence[Lease], error: BaseException) -> Settlements:
        """Report an error in embedq itself and return settlements that retry the messages."""
        with suppress(Exception):  # The messages must be settled even if reporting fails.
            self.report_error(RuntimeError(f"internal error: {error!r}"[:_TEXT_CHARS]))
        return [(lease, Nack(describe_error(error), _INTERNAL_ERROR_DELAY_S)) for lease in leases]

    def check_leases(self, invocation: Invocation) -> None:
        """Cancel deliveries whose lease was lost, for example to a purge or `settle_by_id`."""
        for delivery in invocation.deliveries:
            if not (delivery.lease.is_held or delivery.is_settling or delivery.settled):
                delivery.cancelled.set("lease_lost")

    def must_interrupt(self, invocation: Invocation) -> bool:
        """Return whether an interruptible call is known to be cancelled. Does not block."""
        if not invocation.is_interruptible or invocation.leases[0].is_held:
            return False
        if invocation.watch is None:
            invocation.watch = CancellationWatch(self.backend, invocation.leases[0].seq)
        return invocation.watch.is_cancelled()

    @property
    def needs_monitoring(self) -> bool:
        """Whether running handlers need periodic timeout or lease checks."""
        spec = self.spec
        return (
            spec.options.timeout is not None
            or self._wants_delivery
            or spec.options.batch is not None
        )

    def report_timeout(self, invocation: Invocation) -> None:
        """Emit `handler_timeout`."""
        timeout_s = invocation.route.timeout
        self._emit_for_message(
            invocation, "handler_timeout", attempt=_attempt(invocation), timeout_s=timeout_s
        )

    def report_stuck(self, invocation: Invocation, thread: str) -> None:
        """Emit `stuck_slot`."""
        self._emit_for_message(invocation, "stuck_slot", thread=thread)

    def stuck_call(self, invocation: Invocation, seconds: float) -> StuckCall:
        """Describe a call that is abandoned after running for `seconds`."""
        lease = invocation.leases[0] if invocation.leases else invocation.undecoded[0][0]
        started = self.backend.now_ms() - round(seconds * 1000)
        return StuckCall(lease.seq, invocation.route.job or None, lease.attempt, started)

    def emit(self, event: str, **fields: object) -> None:
        """Emit an event with this consumer's queue, group and name."""
        spec = self.spec
        self.backend.events.emit(
            event, times=1, queue=spec.queue, group=spec.group, consumer=spec.name, **fields
        )

    def _emit_for_message(self, invocation: Invocation, event: str, **fields: object) -> None:
        for lease in invocation.leases[:1]:
            id_ = (lease.ids or self.backend.ids).encode(lease.seq)
            handler = invocation.route.job or self.spec.name
            self.emit(event, id=id_, seq=lease.seq, handler=handler, **fields)

    def record_commit(self, settlements: Settlements, stale: Sequence[Lease]) -> None:
        """Record the settlements that the backend has confirmed to a consumer that is stopping."""
        self.commits.append(count_released([pair for pair in settlements if pair[0] not in stale]))

    def unsettled(self) -> list[Lease]:
        """Return the leases that the consumers of this group still hold in a client."""
        if self.backend.local_engine is not None:
            return []
        leases = cast("list[RemoteLease]", list(cast("RemoteGroup", self.group).leases.values()))
        return [each for each in leases if not (each.for_listener or each.is_pulled)]

    def stop_consumer(self, error: EmbedqError) -> None:
        """Stop the consumer because of an error that only a new process can resolve.

        Without `on_fatal_error`, the error is only reported.
        """
        if self._on_fatal_error is None:
            self.report_error(error)
        else:
            self._on_fatal_error(self, error)

    def report_error(self, error: Exception) -> bool:
        """Emit `consumer_error` and return whether the error is permanent.

        A closed or forked broker is permanent but expected, so it is not reported.
        """
        if isinstance(error, StoreClosed | ForkedBroker):
            return True
        info = error.message if isinstance(error, EmbedqError) else describe_error(error).message
        text = info[:_TEXT_CHARS] or repr(error)[:_TEXT_CHARS]
        self.emit("consumer_error", error=f"{type(error).__name__}: {text}")
        if isinstance(error, GroupNotFound):
            self.is_group_deleted = True
            return True
        return isinstance(error, StorageError) and not error.retryable

    def _settlements(
        self, invocation: Invocation, default: Callable[[Lease], Disposition]
    ) -> Settlements:
        """Pair each lease with its disposition, omitting those that the handler settled itself."""
        self._check_fork()
        leases = invocation.leases
        if invocation.batch is None:
            dispositions = [default(lease) for lease in leases]
        else:
            attempt_infos = [self.attempt_info(lease) for lease in leases]
            dispositions = invocation.batch.dispositions(
                attempt_infos, self.outcomes, lambda index: default(leases[index])
            )
            if self.spec.options.batch_per_key > 1:
                invocation.batch.release_successors(leases, dispositions)
        settlements = [
            (lease, self._reportable(each, leases))
            for lease, each in zip(leases, dispositions, strict=True)
        ]
        if invocation.deliveries:
            settled = {d.lease for d in invocation.deliveries if d.settled}
            settlements = [pair for pair in settlements if pair[0] not in settled]
        return [*invocation.undecoded, *settlements]

    def _reportable(self, disposition: Disposition, leases: Sequence[Lease]) -> Disposition:
        """Hide the secret arguments of `leases` in a failure, and mark it as logged here."""
        if leases[0].has_start_marker:
            disposition = without_repeat(disposition, REJECTED_BY)
        if not isinstance(disposition, Nack | Rejected):
            return disposition
        if self.spec.hides_arguments():
            for lease in leases:
                hide = self.spec.redactor(lease.message.body)
                disposition = replace(disposition, error=redact_error(disposition.error, hide))
                if isinstance(disposition, Rejected):
                    disposition = replace(disposition, detail=hide(disposition.detail))
        if isinstance(disposition, Rejected):
            return replace(disposition, logged=True)
        return disposition

    def attempt_info(self, lease: Lease) -> AttemptInfo:
        """Return the inputs to the retry decision for `lease`."""
        age_ms = self.backend.now_ms() - lease.message.put_at
        return AttemptInfo(lease.attempt, lease.max_attempts, age_ms / 1000)

    def _decode_failure(self, lease: Lease, error: BaseException) -> Disposition:
        self._check_fork()
        if isinstance(error, InvalidPayload):
            return self._reportable(self.outcomes.undecodable(error), (lease,))
        _strip_internal_frames(error)
        return self._reportable(self.outcomes.raised(error, self.attempt_info(lease)), (lease,))

    def _check_fork(self, error: BaseException | None = None) -> None:
        """Exit if this process is a child that the handler forked."""
        if os.getpid() != self._pid:
            exit_forked_child(error)


def count_released(settlements: Settlements) -> int:
    """Count the settlements that release their message."""
    count = 0
    for _, disposition in settlements:  # Faster than sum() for the usual single settlement.
        if disposition is RELEASED:
            count += 1
    return count


def _attempt(invocation: Invocation) -> int:
    return invocation.leases[0].attempt if invocation.leases else 0


def _was_interrupted(invocation: Invocation, value: object) -> bool:
    """Return whether a handler has seen its cancellation, and has not returned an outcome."""
    has_seen = invocation.was_stopped or any(each.cancelled.seen for each in invocation.deliveries)
    return has_seen and returned_decision(value) is None


def _unfinished_error(spec: ConsumerSpec, value: object) -> TypeError | None:
    """Return an error if `value` is work that has not run. Acknowledging it would lose that."""
    if isinstance(value, GeneratorType | AsyncGeneratorType):
        return TypeError(
            f"the handler {spec.name!r} returned a generator, and none of its code has run: "
            "call it in a loop, or remove the yield"
        )
    if isinstance(value, type) and issubclass(value, Snooze):
        return TypeError(
            f"the handler {spec.name!r} returned the class Snooze, which has no delay: "
            'return an instance, such as Snooze("30s")'
        )
    if not hasattr(type(value), "__await__"):
        return None
    what = "an awaitable"
    if isinstance(value, CoroutineType):
        value.close()  # Avoids a "never awaited" warning later.
        what = "a coroutine"
    return TypeError(
        f"the handler {spec.name!r} returned {what} that was never awaited: await it, and declare "
        "the handler and its decorators with async def"
    )


def _timed_out(disposition: Disposition) -> Disposition:
    if isinstance(disposition, Nack | Rejected):
        return replace(disposition, outcome=Outcome.TIMED_OUT)
    return disposition


def _strip_internal_frames(error: BaseException) -> None:
    """Make the traceback start in application code."""
    frames: TracebackType | None = error.__traceback__
    while frames is not None and _is_internal_frame(frames):
        frames = frames.tb_next
    if frames is not None:
        BaseException.with_traceback(error, frames)  # a frozen error refuses an assignment


def _is_internal_frame(frames: TracebackType) -> bool:
    module = str(frames.tb_frame.f_globals.get("__name__", ""))
    return module.startswith(("embedq.workers.", "embedq.jobs.", "embedq.spark.consumers.harness"))


def exit_forked_child(error: BaseException | None) -> NoReturn:
    """Exit with the code that a program would have after returning or raising `error`.

    Cleanup handlers are skipped because the resources belong to the parent.
    """
    code = 1
    try:
        requested = _exit_code(error)
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.flush()
        code = requested
    finally:
        os._exit(code)


def _exit_code(error: BaseException | None) -> int:
    if error is None:
        return 0
    if not isinstance(error, SystemExit):
        sys.excepthook(type(error), error, error.__traceback__)
        return 1
    if error.code is None or isinstance(error.code, int):
        return (error.code or 0) & 0xFF
    sys.stderr.write(f"{error.code}\n")
    return 1
