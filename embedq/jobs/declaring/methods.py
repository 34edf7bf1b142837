"""Jobs that are made from methods."""

from __future__ import annotations

import copy
import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MethodType
from typing import Any, Final, Self

from embedq.errors import InvalidOption
from embedq.jobs.declaring.job import AnyJob, C, Job, P, R
from embedq.jobs.running import direct_call

_log = logging.getLogger("embedq.jobs")

#: The options that a worker takes from the latest declaration of a name, and their fields.
_SHARED_OPTIONS: Final = {
    "at_most_once": "at_most_once",
    "timeout": "timeout",
    "interruptible": "interruptible",
    "store_result": "store_result",
    "result_ttl": "result_ttl_ms",
    "job_logs": "job_logs",
}


class MethodJob(Job[P, C, R]):
    """A job that is declared in a class body, on a function that takes `self` or `cls`."""

    def __get__(self, instance: object, _owner: type | None = None) -> Self:
        """Bind the function, so that a direct call works as it does without the decorator."""
        if instance is None:
            return self
        bound = copy.copy(self)
        bound.function = MethodType(self.function, instance)
        return bound

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> C:
        """Call the method directly. A caller may also pass `self` explicitly."""
        function: Callable[..., C] = self.function
        if (
            isinstance(function, MethodType)
            and args
            and (args[0] is None or args[0] is function.__self__)
            and not self._accepts(None, *args, **kwargs)
        ):
            function = function.__func__
        return direct_call.call_directly(function, args, kwargs)

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        """Refuse a call whose first argument would become `self` by mistake."""
        if isinstance(self.function, MethodType):
            is_explicit = bool(args) and args[0] is self.function.__self__
        else:
            owner = self.__qualname__.rpartition(".")[0]
            classes = type(args[0]).__mro__ if args and args[0] is not None else None
            is_explicit = classes is None or any(cls.__qualname__ == owner for cls in classes)
        if not is_explicit and self._accepts(None, *args, **kwargs):
            raise InvalidOption(
                f"job {self.name!r} is declared on a method, and a call cannot store its object",
                hint="declare the job on a function, or on the method of one object: "
                f"broker.job(instance.{self.__name__})",
                argument="function",
            )
        return super().encode(args, kwargs)

    def _accepts(self, /, *args: object, **kwargs: object) -> bool:
        try:
            self.codec.signature.bind(*args, **kwargs)
        except TypeError:
            return False
        return True


def number_instances(job: AnyJob, previous: AnyJob | None, in_queue: AnyJob | None) -> None:
    """Number the methods of several objects, or wrappers of one function, that share a name.

    Each call stores the number and the traits, so that it runs on its own object. `previous` is
    the latest declaration of the name, and `in_queue` the latest one in the job's queue.
    """
    definition = _definition(job.function)
    if definition is job.function:
        return
    from embedq.jobs.declaring import owners  # noqa: PLC0415  # only a method has an owner

    if previous is not None and _definition(previous.function) is definition:
        _check_shared_options(job, previous, in_queue)
        job.instances = previous.instances
    functions = [each.function for each in job.instances]
    if job.function not in functions:
        functions.append(job.function)
        job.instances.append(owners.Instance(job.function, owners.traits_of(job.function)))
        if len(functions) == 2:  # noqa: PLR2004
            _log.warning(
                "job %r is declared for several objects. A schedule replaces another object's "
                "with the same name, and only their classes and plain attributes identify them "
                "in other processes; to separate them, give each its own name=",
                job.name,
            )
    index = functions.index(job.function)
    job.codec.instance = index + 1
    job.codec.traits = partial(owners.describe, job.instances, job.instances[index])


def _check_shared_options(job: AnyJob, previous: AnyJob, in_queue: AnyJob | None) -> None:
    """Raise InvalidOption if a declaration would change the options of another object.

    An equal object, such as one from an application factory, replaces the earlier options.
    """
    from embedq.jobs.declaring import owners  # noqa: PLC0415  # only a method has an owner

    traits = owners.traits_of(job.function)
    if all(x.function == job.function or x.traits == traits for x in previous.instances):
        return
    different = [
        option
        for option, field in _SHARED_OPTIONS.items()
        if getattr(job.options, field) != getattr(previous.options, field)
    ]
    if in_queue is not None and in_queue.options.retry != job.options.retry:
        different.append("retry")
    if in_queue is not None and in_queue.limits != job.limits:
        different.append("limits")
    if different:
        raise InvalidOption(
            f"job {job.name!r} is already declared for another object with different options "
            f"({', '.join(different)}), but all objects of a job share them",
            hint="give each declaration its own name=, or use the same options",
            argument="name",
        )


def class_suffix(job: AnyJob, instance: int) -> str:
    """Return what distinguishes the default schedule name of an inherited class method.

    The first class has the job's name, and a further class adds its own.
    """
    if not 1 < instance <= len(job.instances):
        return ""
    first, owner = (
        getattr(job.instances[n].function, "__self__", None) for n in (0, instance - 1)
    )
    if not (isinstance(first, type) and isinstance(owner, type)):
        return ""
    return "" if owner.__qualname__ == first.__qualname__ else f":{owner.__qualname__}"


def _definition(function: Callable[..., object]) -> Any:  # noqa: ANN401
    inner = inspect.unwrap(function)
    return getattr(inner, "__func__", inner)
