"""The failure handlers that one broker declares, and their registration with the host.

Any process adds new handlers, and only a worker changes or restores one. A starting worker removes
those from a module whose jobs it has imported, so one that lacks the module does not disable them.
The host keeps a handler while a running worker declares it, so a worker repeats its removals.
"""

from __future__ import annotations

import builtins
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from embedq.broker.backend import Backend
from embedq.broker.limits.options import JOB_HEADER
from embedq.errors import EmbedqError, InvalidOption
from embedq.jobs.declaring.job import AnyJob
from embedq.jobs.declaring.naming import module_name
from embedq.jobs.status import JobStatus
from embedq.message import draft
from embedq.payload import JSON
from embedq.policy import explicit_limit
from embedq.storage.read.failure_handlers import FailureHandler

#: How long the workers have to renew their handlers with a new host, before a removal is repeated.
_RENEWAL_GRACE_S: Final = 10.0
_SIGNATURE_HINT: Final = (
    "write `def handler(job: JobStatus)`; broker.jobs.arguments(job) has the arguments of the "
    "failed call, and job.error has its error"
)


def check_handler(handler: AnyJob, producer: object) -> None:
    """Raise InvalidOption unless the host of `producer` can enqueue a job as a failure handler."""
    if handler.producer is not producer:
        raise InvalidOption(
            f"failure handler {handler.name!r} belongs to another broker",
            hint="declare the job and its handler on the same broker",
            argument="handler",
        )
    if options := handler.overridden_options():
        raise InvalidOption(
            f"on_failure expects a job without using(), got one with {', '.join(options)}",
            hint="set the options in @broker.job(...), below on_failure",
            argument="handler",
        )
    try:
        handler.codec.encode_failure_call()
    except TypeError:
        raise InvalidOption(
            f"failure handler {handler.name!r} must accept one positional argument, but its "
            f"signature is {handler.codec.signature}",
            hint=_SIGNATURE_HINT,
            argument="handler",
        ) from None
    expected = _first_annotation(handler)
    if isinstance(expected, type) and expected.__module__ == "builtins" and expected is not object:
        raise InvalidOption(
            f"failure handler {handler.name!r} receives a JobStatus, but its parameter is "
            f"annotated as {expected.__name__}",
            hint=_SIGNATURE_HINT,
            argument="handler",
        )


def _first_annotation(handler: AnyJob) -> object:
    first = next(iter(handler.codec.signature.parameters.values())).annotation
    return getattr(builtins, first, None) if isinstance(first, str) else first


def arguments_by_name(
    job: JobStatus, positional: Sequence[str], defaults: Mapping[str, Any]
) -> dict[str, Any]:
    """Implement `Jobs.arguments`. The last of the `positional` names can be variadic."""
    named = {
        name.lstrip("*"): job.args[index:] if name.startswith("*") else job.args[index]
        for index, name in enumerate(positional)
        if index < len(job.args) or name.startswith("*")
    }
    return {**defaults, **job.kwargs, **named}


class FailureHandlers:
    """The declarations of one broker. `script_names` returns the other names of a job."""

    def __init__(
        self, jobs: Mapping[str, AnyJob], script_names: Callable[[str], list[str]]
    ) -> None:
        self._jobs = jobs
        self._script_names = script_names
        #: The names of each job and its handler.
        self._pairs: dict[tuple[str, str], None] = {}
        self._stored: list[FailureHandler] = []
        #: The backend and its number of handshakes when they were stored.
        self._host: object = None
        #: The handlers that this worker lacked at its start, and that another one has kept.
        self._dropped: list[FailureHandler] = []
        self._remove_after = 0.0

    def add(self, job: str, handler: AnyJob) -> None:
        """Declare a handler for the job with a name, or for `EVERY_JOB`."""
        self._pairs[job, handler.name] = None

    def store(self, backend: Backend, *, is_worker: bool) -> None:
        """Store the new declarations, and after a change of host, those that the database lacks.

        Only a new declaration overwrites a row: a newer worker may have changed the others.
        """
        declared, host = self._declared(), (backend, backend.handshakes)
        new = []
        if declared != self._stored:  # the search is quadratic, and this runs every second
            new = [each for each in declared if each not in self._stored]
        if new:
            backend.producer_admin.job_save_failure_handlers(new, [] if is_worker else None)
        if host != self._host and len(new) < len(declared):
            backend.producer_admin.job_save_failure_handlers(declared, None)
        if host != self._host:
            self._remove_after = backend.monotonic() + _RENEWAL_GRACE_S
        if is_worker and (new or self._dropped or (declared and host != self._host)):
            due = self._dropped if backend.monotonic() >= self._remove_after else []
            kept = backend.admin.job_renew_failure_handlers(declared, due)
            self._dropped = [each for each in self._dropped if each in kept]
        self._stored, self._host = declared, host

    def synchronize(self, backend: Backend) -> None:
        """Overwrite the stored handlers, and remove those that the imported code has dropped."""
        declared, host = self._declared(), (backend, backend.handshakes)
        modules = {module_name(job.function) for job in list(self._jobs.values())}
        # Without handlers, a worker also starts with a full disk.
        with suppress(*() if declared else (EmbedqError,)):
            backend.admin.job_save_failure_handlers(declared, sorted(modules))
            kept = backend.admin.job_renew_failure_handlers(declared, [])
            self._dropped = [x for x in kept if x.module in modules and x not in declared]
        self._stored, self._host = declared, host

    def _declared(self) -> list[FailureHandler]:
        """Return the handlers for every name under which the calls of a job can be stored."""
        further: dict[str, list[str]] = {}
        for each in list(self._jobs.values()):
            if each.inherits_from is not None:
                further.setdefault(each.inherits_from, []).append(each.name)
        return [
            _declaration(name, self._jobs[handler])
            for job, handler in list(self._pairs)
            for name in dict.fromkeys([job, *further.get(job, ()), *self._script_names(job)])
        ]


def _declaration(job: str, handler: AnyJob) -> FailureHandler:
    message = draft(
        handler.codec.encode_failure_call(),
        JSON,
        {JOB_HEADER: handler.name} if handler.limits else None,
        priority=handler.options.priority or 0,
        max_attempts=explicit_limit(handler.options.retry),
    )
    name = handler.codec.imported_as or handler.name
    return FailureHandler(job, name, module_name(handler.function), handler.queue, message)
