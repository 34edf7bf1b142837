"""Errors for unknown options and attributes. Their hints are in `equivalents`, loaded lazily."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, TypeVar, cast

from embedq.errors import InvalidOption

C = TypeVar("C", bound=type)
F = TypeVar("F", bound=Callable[..., None])

#: The attribute names in `equivalents.EQUIVALENTS`, by class. Each gets a descriptor, because
#: on Python 3.11 a `__getattr__` method slows down the access to all other attributes.
FOREIGN_ATTRIBUTES: Final = {
    "Broker": """
        task periodic_task add_periodic_task enqueue enqueue_call send_task enqueue_in enqueue_at
        enqueue_many AsyncResult fetch_job worker_main create_consumer on_startup on_shutdown
        autodiscover_tasks config_from_object conf consumer
    """,
    "Job": """
        delay apply_async schedule delay_on_commit s si signature map starmap apply call_local
        request update_state AsyncResult
    """,
    "JobHandle": """
        get wait return_value latest_result ready successful is_finished failed is_failed state
        get_status revoke is_revoked requeue traceback exc_info task_id
    """,
}


def check_known(call: str, options: Mapping[str, object], known: type) -> None:
    """Raise InvalidOption if `options` has a key that the TypedDict `known` does not declare."""
    names = known.__annotations__
    if not options.keys() <= names.keys():
        name = min(options.keys() - names.keys())
        hint = _option_hint(call, name, names)
        raise InvalidOption(f"{call} has no option {name!r}", hint=hint, argument=name)


def explain_keywords(init: F) -> F:
    """Decorate an `__init__` method, so that its TypeError for an unknown keyword has a hint."""
    code, call = init.__code__, init.__qualname__.partition(".")[0]
    names = code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount]

    @functools.wraps(init)
    def checked(self: object, /, *args: object, **kwargs: object) -> None:
        for name in kwargs:
            if name not in names:
                problem = f"{init.__qualname__}() got an unexpected keyword argument {name!r}"
                raise TypeError(f"{problem}\nhint: {_option_hint(call, name, names)}")
        init(self, *args, **kwargs)

    return cast("F", checked)


def _option_hint(call: str, name: str, known: Collection[str]) -> str:
    from embedq.support.equivalents import option_hint  # noqa: PLC0415  # lazy import

    return option_hint(call, name, known)


def explain_attributes(cls: C) -> C:
    """Decorate a class, so that its AttributeError for a name of another queue has a hint."""
    for name in FOREIGN_ATTRIBUTES[cls.__name__].split():
        setattr(cls, name, _ForeignAttribute(cls, name))

    def existing_names(self: object) -> list[str]:
        others = [vars(base) for base in type(self).__mro__ if base is not cls]
        missing = set(FOREIGN_ATTRIBUTES[cls.__name__].split()).difference(
            getattr(self, "__dict__", ()), *others
        )
        return [name for name in super(cast("Any", cls), self).__dir__() if name not in missing]

    setattr(cls, "__dir__", existing_names)  # noqa: B010  # mypy refuses the assignment
    return cls


class _ForeignAttribute:
    """Not part of embedq. Raises an AttributeError that names the equivalent."""

    def __init__(self, cls: type, name: str) -> None:
        self._cls: Any = cls
        self._name = name

    def __get__(self, instance: object, owner: type | None = None) -> object:
        name, owner = self._name, owner or type(instance)
        if any(name in vars(base) for base in owner.__mro__ if base is not self._cls):
            # A mixin after `cls` in the bases of a subclass defines the name.
            return getattr(super(self._cls, owner if instance is None else instance), name)
        from embedq.support.equivalents import attribute_hint  # noqa: PLC0415  # lazy import

        subject = "type object {!r}" if instance is None else "{!r} object"
        hint = attribute_hint(self._cls.__name__, name)
        # Passing `name` without `obj` stops Python from suggesting an unrelated attribute.
        raise AttributeError(
            f"{subject.format(owner.__name__)} has no attribute {name!r}\nhint: {hint}", name=name
        )
