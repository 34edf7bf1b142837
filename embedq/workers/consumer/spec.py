"""The description of a consumer, and the reference by which a worker process loads it."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from embedq.broker.jobs.calls import job_name
from embedq.broker.limits.options import DeclaredQuota, DeliveryLimit
from embedq.errors import InvalidOption
from embedq.platform import is_frozen
from embedq.policy import RetryPolicy, explicit_limit
from embedq.support.imports import imported_module
from embedq.workers.consumer.options import ParsedConsumerOptions, ParsedPoolOptions
from embedq.workers.consumer.signature import Signature, describe_handler

if TYPE_CHECKING:
    from embedq.broker.redaction.redactor import Redactor
    from embedq.workers.calling.harness import Harness
    from embedq.workers.consumer.routes import Router

_DEFAULT_RETRY: Final = RetryPolicy()
_MOVE_HINT = "move it to the top level of a module, where another process can import it"


class ConsumerSpec(msgspec.Struct, eq=False, kw_only=True):
    """A handler with its validated options, built by `make_spec`."""

    queue: str
    group: str
    name: str
    function: Callable[..., object]
    signature: Signature
    #: The body type of the queue.
    type: object = None
    options: ParsedConsumerOptions
    pool_options: ParsedPoolOptions
    #: The limits and quotas of the consumer, or of all jobs of its queue.
    limits: tuple[DeliveryLimit, ...] = ()
    quotas: tuple[DeclaredQuota, ...] = ()
    harness: Harness | None = None
    #: With a router, `options.timeout` is the shortest timeout of the routes.
    router: Router | None = None
    #: The names of the jobs whose default queue this is, or None for a plain consumer.
    jobs: tuple[str, ...] | None = None
    #: Further modules that a worker process must import to register this consumer.
    modules: tuple[str, ...] = ()
    #: Set on registration. Distinguishes handlers that share a name, such as one method of two
    #: objects, so that a worker process loads the right one.
    ordinal: int = 0
    #: Set on registration. Returns None unless the broker has `redact_args`.
    argument_redactor: Callable[[], Redactor | None] = lambda: None
    #: Set on registration. Returns the policy with which the broker has declared the queue.
    queue_retry: Callable[[], RetryPolicy | None] = lambda: None
    #: Set on registration. The broker's consumers of the group, including this one.
    members: Sequence[ConsumerSpec] = ()

    @property
    def is_registered(self) -> bool:
        """Whether the broker has this consumer, and no later declaration has replaced it."""
        return self in self.members

    @property
    def computes_limits(self) -> bool:
        """Whether the host may ask for the limit keys or costs of messages."""
        return any(each.computed_key or each.computed_cost for each in self.limits)

    def may_have_rate(self, limit: DeliveryLimit) -> bool:
        """Return whether one of `limits` has a rate, or a quota that probably has one."""
        declared = [each.declared for each in self.quotas if each.name in limit.quotas]
        in_quota = any(not d or d.get("rate") or d.get("rate_per_key") for d in declared)
        return bool(limit.rate or limit.rate_per_key or in_quota)

    def effective_retry(self, own: RetryPolicy | None) -> RetryPolicy:
        """Return the policy of a handler whose consumer or job has the policy `own`."""
        return own or self.queue_retry() or _DEFAULT_RETRY

    def group_attempt_limit(self) -> int | None:
        """Return the attempt limit that the broker's consumers set for the group."""
        limits = (explicit_limit(each.options.retry) for each in reversed(self.members or [self]))
        return next((each for each in limits if each is not None), None)

    def attempt_limits(self) -> tuple[int | None, dict[str, int | None]]:
        """Return the attempt limit of the group, and those of the jobs."""
        limit = self.group_attempt_limit()
        return limit, {} if self.router is None else self.router.attempt_limits()

    @property
    def body_type(self) -> object:
        """The handler's body annotation, or the queue's type if there is none."""
        return self.type if self.signature.type is None else self.signature.type

    @property
    def uses_processes(self) -> bool:
        """Whether the handler runs in worker processes."""
        return self.pool_options.pool == "process"

    @property
    def uses_loop(self) -> bool:
        """Whether any handler needs an event loop."""
        return self.signature.is_async if self.router is None else self.router.uses_loop

    @property
    def pool_kind(self) -> str:
        """The pool's name in events and reports: "process", "async" or "thread"."""
        if self.uses_processes:
            return "process"
        return "async" if self.signature.is_async else "thread"

    def handler_name(self, body: bytes) -> str:
        """Return the name of the job that a message calls, or else the consumer's name."""
        return (self.router and job_name(body)[:255]) or self.name

    def hides_arguments(self) -> bool:
        """Return whether the broker has `redact_args`."""
        return self.argument_redactor() is not None

    def redactor(self, body: bytes) -> Callable[[str], str]:
        """Return a function that hides the values of a message's secret arguments."""
        found = self.argument_redactor()
        return str if found is None else found.for_body(body)

    def __repr__(self) -> str:
        return f"<Consumer {self.name!r} of {self.queue!r}/{self.group!r}>"


class HandlerReference(NamedTuple):
    """Identifies a consumer so that a worker process can import it."""

    module: str
    qualname: str
    queue: str
    group: str
    name: str
    ordinal: int = 0

    def __str__(self) -> str:
        return f"{self.module}:{self.qualname}"


def reference_to(
    function: Callable[..., object], queue: str, group: str, name: str
) -> HandlerReference:
    """Return a reference to a handler, or raise InvalidOption if it is not importable."""
    module = getattr(function, "__module__", None)
    qualname = getattr(function, "__qualname__", None)
    what = describe_handler(function)
    if not module or not qualname:
        raise _not_importable(
            f"{what} is not a plain function", f"write a def that calls it, and {_MOVE_HINT}"
        )
    if "<lambda>" in qualname:
        raise _not_importable(f"{what} is a lambda", f"write a def, and {_MOVE_HINT}")
    if "<locals>" in qualname:
        hint = f"{_MOVE_HINT}; decorators must use functools.wraps"
        raise _not_importable(f"{what} is a nested function", hint)
    if module == "__main__" and not _main_is_importable():
        cause = "was typed into an interactive session"
        if is_frozen():
            cause = "is in the main script of a frozen program"
        raise _not_importable(f"{what} {cause}", "define it in a module")
    return HandlerReference(
        "__main__" if module == "__mp_main__" else module, qualname, queue, group, name
    )


def _main_is_importable() -> bool:
    main = imported_module("__main__")
    if getattr(main, "__spec__", None) is not None:
        return True
    return os.path.exists(getattr(main, "__file__", None) or "")  # noqa: PTH110


def _not_importable(what: str, hint: str) -> InvalidOption:
    return InvalidOption(
        f'consumer(pool="process"): {what}; worker processes import their handlers by name',
        hint=hint,
        argument="pool",
    )
