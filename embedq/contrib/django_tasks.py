"""A backend for `django.tasks` (Django 6 and later) and for its backport, django-tasks.

Each task is declared as a job on the project's broker when its module is imported. Workers never
import a module that a message names.
"""

from __future__ import annotations

import builtins
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import cached_property
from importlib import import_module
from typing import Any, Final

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from embedq.contrib.django.conf import get_broker
from embedq.contrib.django.task_values import TaskCodec, from_json, to_json
from embedq.decisions import Snooze, snooze_in
from embedq.envelope.ids import OUTBOX_ID_HEADER
from embedq.errors import InvalidOption, InvalidPayload, JobNotFound
from embedq.jobs.context import current_job, delivery_token
from embedq.jobs.declaring.job import AnyJob, positional_names
from embedq.jobs.encoding.results import Unstorable
from embedq.jobs.running.at_most_once import record_start
from embedq.jobs.status import to_datetime
from embedq.message import ErrorInfo
from embedq.policy import RetryPolicy
from embedq.support.imports import imported_module
from embedq.support.locks import new_rlock
from embedq.support.stored_result import UNSTORED_MESSAGE
from embedq.workers.consumer.signature import inspect_signature

_USES_BACKPORT: Final = django.VERSION < (6,) or (
    settings.configured and "django_tasks" in settings.INSTALLED_APPS
)
_PACKAGE: Final = "django_tasks" if _USES_BACKPORT else "django.tasks"
_base = import_module(f"{_PACKAGE}.base")
_exceptions = import_module(f"{_PACKAGE}.exceptions")
_signals = import_module(f"{_PACKAGE}.signals")
_BaseTaskBackend: Any = import_module(f"{_PACKAGE}.backends.base").BaseTaskBackend

_PRIORITY_HEADER: Final = "django-priority"
_ENQUEUED_HEADER: Final = "django-enqueued-at"
_RUN_AFTER_HEADER: Final = "django-run-after"
_AT_MOST_ONCE_HEADER: Final = "django-at-most-once"
_STATUSES: Final = {
    "running": "RUNNING",
    "suspended": "RUNNING",
    "succeeded": "SUCCESSFUL",
    "failed": "FAILED",
    "cancelled": "FAILED",
}


class _NoRetries(RetryPolicy):
    """As with Django's own backends, any exception fails the task, even `SystemExit`.

    The task of a killed worker still runs again.
    """

    __slots__ = ()

    def gives_up(self, error: BaseException) -> bool:  # noqa: ARG002
        return True


_DEFAULT_RETRY: Final = _NoRetries(give_up_on=Exception)

# Django creates a backend instance per thread, so the declarations are kept in the module.
_lock = new_rlock()
_tasks: dict[str, Any] = {}
_functions: dict[str, Callable[..., object]] = {}
_jobs: dict[tuple[str, str], AnyJob] = {}


def map_priority(priority: int) -> int:
    """Map -100..-1 to 0..3, 0 to 4 and 1..100 to 5..9, so that 0 has a level of its own."""
    return int(4 + priority // 25 if priority < 0 else 4 + (priority + 19) // 20)


@contextmanager
def _without_django_sentry_event() -> Iterator[None]:
    """Keep Django's log record of a failed attempt out of Sentry. Log handlers still receive it.

    That record is not redacted, and is an error even if the attempt is retried. embedq reports
    the final failure itself.
    """
    new_scope = getattr(imported_module("sentry_sdk"), "new_scope", None)
    if new_scope is None:
        yield
        return
    with new_scope() as scope:
        # Error processors run before Sentry's deduplication, which would drop embedq's event.
        scope.add_error_processor(lambda e, _: None if e.get("logger") == _PACKAGE else e)
        yield


class EmbedqBackend(_BaseTaskBackend):  # type: ignore[misc]
    """Runs Django tasks as embedq jobs. OPTIONS holds keyword options of `Broker.job`."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @cached_property
    def _at_most_once(self) -> bool:
        return any(value for key, value in self.options.items() if key.lower() == "at_most_once")

    def validate_task(self, task: Any) -> None:  # noqa: ANN401
        """Validate a task and declare its job. Django calls this whenever it creates a task."""
        super().validate_task(task)
        name = task.module_path
        with _lock:
            redefined = name not in _tasks or _tasks[name].func is not task.func
            if redefined:
                _tasks[name], _functions[name] = task, self._job_function(task)
            # Another process can send the task to any of the queues with using(queue_name=...).
            for queue in sorted({*self.queues, task.queue_name}):
                if redefined or (name, queue) not in _jobs:
                    _jobs[name, queue] = self._declare(task, queue)

    def _declare(self, task: Any, queue: str) -> AnyJob:  # noqa: ANN401
        options: Any = {key.lower(): value for key, value in self.options.items()}
        options |= {"name": task.module_path, "queue": queue}
        if not options.get("at_most_once"):
            options.setdefault("retry", _DEFAULT_RETRY)
        try:
            job = get_broker().jobs.add(
                _functions[task.module_path],
                options,
                is_default_queue=queue == _tasks[task.module_path].queue_name,
            )
        except InvalidOption as error:
            raise ImproperlyConfigured(f"invalid TASKS[{self.alias!r}]: {error}") from error
        job.codec = TaskCodec(job.name, job.function, None)
        return job

    def job_for(self, task: Any) -> AnyJob:  # noqa: ANN401
        """Return the job that enqueues a task with its queue, priority and `run_after`."""
        return self._job(task, {})

    def _job(self, task: Any, headers: dict[str, str]) -> AnyJob:  # noqa: ANN401
        self.validate_task(task)
        job = _jobs[task.module_path, task.queue_name]
        headers[_PRIORITY_HEADER] = str(int(task.priority))
        if self._at_most_once and _tasks[task.module_path].backend != self.alias:
            headers[_AT_MOST_ONCE_HEADER] = "1"
        if task.run_after is not None:
            headers[_RUN_AFTER_HEADER] = task.run_after.isoformat()
            job = job.using(at=task.run_after.timestamp())
        return job.using(priority=map_priority(task.priority), headers=headers)

    def _job_function(self, task: Any) -> Callable[..., object]:  # noqa: ANN401
        def run(*args: object, **kwargs: object) -> object:
            result = self.get_result(current_job().id or "", use_outbox_id=True)
            _apply_at_most_once(is_declared=self._at_most_once)
            _signals.task_started.send(type(self), task_result=result)
            context = [_base.TaskContext(task_result=result)] if task.takes_context else []
            try:
                value = task.call(*context, *args, **kwargs)
                if (reason := delivery_token().seen) == "drain":
                    return None  # the task runs again, so it has not finished
                if reason == "timeout":
                    raise TimeoutError("the task has stopped at its timeout")  # noqa: TRY301
                if isinstance(value, Snooze):
                    raise value  # noqa: TRY301
            except BaseException as error:
                if _is_interruption(error):
                    raise
                path = f"{type(error).__module__}.{type(error).__qualname__}"
                text = traceback.format_exc()
                result.errors.append(_base.TaskError(exception_class_path=path, traceback=text))
                with _without_django_sentry_event():
                    self._finish(result, "FAILED", None)
                raise
            value, stored = _stored_value(value)
            self._finish(result, "SUCCESSFUL", value)
            return stored

        # Copy only the names: Django passes plain JSON values, whatever the annotations say.
        run.__module__, run.__qualname__ = task.func.__module__, task.func.__qualname__
        names = positional_names(inspect_signature(task.func))
        vars(run)["embedq_positional_names"] = names[1:] if task.takes_context else names
        return run

    def _finish(self, result: object, status: str, value: object) -> None:
        object.__setattr__(result, "status", _base.TaskResultStatus(status))
        object.__setattr__(result, "finished_at", timezone.now())
        object.__setattr__(result, "_return_value", value)
        # An error in a receiver must not change the task's outcome.
        _signals.task_finished.send_robust(type(self), task_result=result)

    def enqueue(self, task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> Any:  # noqa: ANN401
        """Store a task immediately, or with the outbox application, when `atomic()` commits."""
        runtime = get_broker().holder.runtime
        if not runtime.is_eager:
            return self._enqueue(task, args, kwargs)
        with runtime.postpone_jobs():  # `task_enqueued` precedes `task_started`
            result = self._enqueue(task, args, kwargs)
        runtime.run_due_jobs()
        with suppress(_exceptions.TaskResultDoesNotExist):  # its transaction is still open
            return self.get_result(result.id)
        return result

    def _enqueue(self, task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> Any:  # noqa: ANN401
        args, kwargs = _base.normalize_json(args), _base.normalize_json(kwargs)
        # The time is stored, so that a fetched result equals this one without another request.
        broker = get_broker()
        now = (broker.transactions.outboxes or broker.backend).now_ms()
        job = self._job(task, {_ENQUEUED_HEADER: str(now)})
        result = _TaskResult(
            task=task,
            id=job.enqueue(*args, **kwargs).id,
            status=_base.TaskResultStatus.READY,
            enqueued_at=_django_time(to_datetime(now)),
            started_at=None,
            last_attempted_at=None,
            finished_at=None,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )
        _signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str, *, use_outbox_id: bool = False) -> Any:  # noqa: ANN401
        """Return the current `TaskResult`, or raise TaskResultDoesNotExist.

        With `use_outbox_id`, a task that came from the outbox has the id that `enqueue` returned.
        """
        try:
            status = get_broker().jobs.status(result_id)
        except JobNotFound as error:
            raise _exceptions.TaskResultDoesNotExist(result_id) from error
        if status.name not in _tasks:
            raise _exceptions.TaskResultDoesNotExist(
                f"{result_id} belongs to {status.name!r}, which is not an imported task"
            )
        run_after = status.headers.get(_RUN_AFTER_HEADER)
        enqueued = status.headers.get(_ENQUEUED_HEADER)
        enqueued_at = status.enqueued_at if enqueued is None else to_datetime(int(enqueued))
        is_unstored = status.state == "succeeded" and status.error is not None
        result = _TaskResult(
            task=_tasks[status.name].using(
                priority=int(status.headers.get(_PRIORITY_HEADER, 0)),
                queue_name=status.queue,
                run_after=run_after and datetime.fromisoformat(run_after),
                backend=self.alias,
            ),
            id=status.headers.get(OUTBOX_ID_HEADER, result_id) if use_outbox_id else result_id,
            status=_base.TaskResultStatus(_STATUSES.get(status.state, "READY")),
            enqueued_at=_django_time(enqueued_at),
            started_at=_django_time(status.started_at),
            last_attempted_at=_django_time(status.started_at),
            finished_at=_django_time(status.finished_at),
            args=from_json(status.args),
            kwargs={key: from_json(each) for key, each in status.kwargs.items()},
            backend=self.alias,
            errors=[] if status.error is None or is_unstored else [_task_error(status.error)],
            worker_ids=["embedq"] * status.attempts,  # Django counts these as the attempts
        )
        value = Unstorable(UNSTORED_MESSAGE) if is_unstored else from_json(status.result)
        object.__setattr__(result, "_return_value", value)
        return result


def _apply_at_most_once(*, is_declared: bool) -> None:
    """Commit the start marker if the call needs one, although its job lacks the option."""
    delivery = current_job()._delivery  # noqa: SLF001
    if delivery is None or delivery.lease.has_start_marker:
        return
    if is_declared or _AT_MOST_ONCE_HEADER in delivery.headers:
        record_start(delivery)


def _stored_value(value: object) -> tuple[object, object]:
    """Return a task's return value as Django normalizes it, and in the form that is stored."""
    try:
        value = _base.normalize_json(value)
        return value, to_json(value, is_result=True)
    except Exception as error:  # noqa: BLE001  # the task has had its effects, so it has succeeded
        refused = Unstorable(f"Django refused it with {type(error).__qualname__}: {error}")
        return refused, refused


class _TaskResult(_base.TaskResult):  # type: ignore[misc,name-defined]
    """A `TaskResult` whose return value raises if it could not be stored."""

    __slots__ = ()

    @property
    def return_value(self) -> object:
        value = super().return_value
        if isinstance(value, Unstorable):
            hint = "return a JSON value of up to 1 MiB, such as an id or the location of a file"
            raise InvalidPayload(f"task {self.id} has no return value: {value.reason}", hint=hint)
        return value


def _is_interruption(error: BaseException) -> bool:
    """Return whether a snooze, a shutdown or a simulated crash makes the task run again."""
    if snooze_in(error) is not None:
        delivery = current_job()._delivery  # noqa: SLF001
        return delivery is None or not delivery.lease.has_start_marker  # see `at_most_once`
    is_internal = not isinstance(error, Exception) and type(error).__module__.startswith("embedq.")
    return is_internal or delivery_token().requested == "drain"


def _django_time(moment: datetime | None) -> object:
    return moment if moment is None or settings.USE_TZ else timezone.make_naive(moment)


def _task_error(error: ErrorInfo) -> object:
    path = error.type
    if "." not in path:  # a built-in exception, or a cause such as "Timeout" or "SIGSEGV"
        path = f"builtins.{path}" if hasattr(builtins, path) else "embedq.JobFailed"
    frames = error.traceback.rstrip()
    text = f"Traceback (most recent call last):\n{frames}\n{error.type}: {error.message}\n"
    return _base.TaskError(exception_class_path=path, traceback=text)
