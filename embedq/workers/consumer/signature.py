"""Inspect a handler's parameters to determine its arguments and body type."""

from __future__ import annotations

import functools
import inspect
import re
import sys
import types
import typing
from collections.abc import Callable, Sequence
from contextlib import suppress
from inspect import Parameter
from typing import Any, Final, Literal

import msgspec

from embedq.errors import InvalidOption
from embedq.message import Message
from embedq.payload import resolve_alias, unsupported_type

Role = Literal["body", "delivery", "batch", "bodies"]
#: Calls the handler with (body or batch, delivery), omitting arguments that it does not take.
Call = Callable[[object, object], object]

_EMPTY: Final = Parameter.empty
_POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_ANYTHING: Final = (_EMPTY, Any, object)
#: Matches `Delivery` or `Batch`, possibly optional, in an annotation that cannot be evaluated.
_WRAPPER_ANNOTATION: Final = re.compile(
    r"(?:None\s*\|\s*|(?:\w+\.)*Optional\[)?(?:\w+\.)*(Delivery|Batch)\b(\[)?"
)


class Signature(msgspec.Struct, frozen=True):
    """How to call a handler.

    `type` is the annotated body type, or None. `takes` is the role of the main parameter.
    """

    call: Call
    type: object
    takes: Role | None
    wants_delivery: bool
    is_async: bool


def read_signature(function: Callable[..., object], *, batch: bool = False) -> Signature:
    """Inspect a handler. `batch` is true for a `batch=` consumer.

    Raises:
        InvalidOption: The handler cannot be called with a message, or its body type is
            unsupported.
    """
    handler_name = describe_handler(function)
    _check_callable(function, handler_name)
    try:
        parameters = list(inspect_signature(function).parameters.values())
    except (TypeError, ValueError) as error:
        raise InvalidOption(
            f"the parameters of {handler_name} cannot be read: {error}",
            hint="wrap it in a plain function: def handle(body): ...",
        ) from error
    if is_unbound_method(function):
        raise InvalidOption(
            f"{handler_name} is an unbound method, so {parameters[0].name!r} has no value",
            hint="register a bound method: queue.consumer(Mailer().send)",
        )
    roles = _Roles(handler_name, batch=batch)
    annotations = _annotations_of(function, parameters)
    for parameter in parameters:
        roles.assign(parameter, annotations[parameter.name])
    if roles.takes is None and not roles.wants_delivery:
        roles.use_variadic(parameters)
    roles.check()
    return Signature(
        call=_caller(function, parameters, roles.by_name),
        type=roles.type,
        takes=roles.takes,
        wants_delivery=roles.wants_delivery,
        is_async=is_async(function),
    )


def inspect_signature(function: Callable[..., object]) -> inspect.Signature:
    """Like `inspect.signature`, but return annotations that use undefined names as strings.

    Python 3.14 evaluates annotations on access, which fails for `TYPE_CHECKING` imports.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format  # noqa: PLC0415

        try:
            return inspect.signature(function)
        except (NameError, AttributeError):
            partial = inspect.signature(function, annotation_format=Format.FORWARDREF)
            strings = inspect.signature(function, annotation_format=Format.STRING)
        parameters = [
            strings.parameters[name] if _has_forward_ref(parameter.annotation) else parameter
            for name, parameter in partial.parameters.items()
        ]
        return strings.replace(parameters=parameters)
    return inspect.signature(function)


def _has_forward_ref(annotation: object) -> bool:
    arguments = typing.get_args(annotation)
    return isinstance(annotation, typing.ForwardRef) or any(map(_has_forward_ref, arguments))


def is_async(function: Callable[..., object]) -> bool:
    """Whether `function` is a coroutine function, including partials and callable objects."""
    if inspect.iscoroutinefunction(function):
        return True
    return inspect.iscoroutinefunction(_code_of(function))


def _code_of(function: Callable[..., object]) -> object:
    """Return the function behind partials, static methods and callable objects."""
    inner: Any = function
    while isinstance(inner, functools.partial | staticmethod):
        inner = inner.func if isinstance(inner, functools.partial) else inner.__func__
    if inspect.isroutine(inner) or isinstance(inner, type):
        return inner
    return type(inner).__call__


def describe_handler(function: object) -> str:
    """Return a handler's name and location, such as `app.ship (app.py:12)`."""
    inner = inspect.unwrap(function) if callable(function) else function
    name = getattr(inner, "__qualname__", None) or type(inner).__qualname__
    module = getattr(inner, "__module__", None)
    code = getattr(inner, "__code__", None)
    place = "" if code is None else f" ({code.co_filename}:{code.co_firstlineno})"
    return f"{module}.{name}{place}" if module else f"{name}{place}"


class _Roles:
    """Assigns the body, batch and delivery roles to a handler's parameters."""

    def __init__(self, handler_name: str, *, batch: bool) -> None:
        self.by_name: dict[str, Role] = {}
        self.type: object = None
        self._delivery_type: object = _EMPTY
        self._handler_name = handler_name
        self._batch = batch

    @property
    def takes(self) -> Role | None:
        return next((role for role in self.by_name.values() if role != "delivery"), None)

    @property
    def wants_delivery(self) -> bool:
        return "delivery" in self.by_name.values()

    def assign(self, parameter: Parameter, annotation: object) -> None:
        """Assign a role to the next parameter, or check that it has a default."""
        name = parameter.name
        if parameter.kind in _VARIADIC:
            return
        argument = _type_argument(annotation, "Delivery")
        if argument is not None or (annotation in _ANYTHING and name == "delivery"):
            if self.wants_delivery:
                raise self._invalid(name, "is a second Delivery parameter")
            self.by_name[name] = "delivery"
            self._delivery_type = _EMPTY if argument is None else argument
        elif self.takes is None:
            self._assign_main(name, annotation)
        elif parameter.default is _EMPTY:
            raise self._invalid(name, "has no value: handlers get only the body and the Delivery")

    def use_variadic(self, parameters: Sequence[Parameter]) -> None:
        """Pass the body to `*args` when no named parameter takes it."""
        for parameter in parameters:
            if parameter.kind is Parameter.VAR_POSITIONAL:
                self.by_name[parameter.name] = "batch" if self._batch else "body"

    def _assign_main(self, name: str, annotation: object) -> None:
        argument = _type_argument(annotation, "Batch")
        if argument is not None:
            if not self._batch:
                hint = "set a batch size: @queue.consumer(batch=100)"
                raise self._invalid(name, "is a Batch, but batch= was not given", hint)
            self.by_name[name] = "batch"
            self._set_type(name, argument)
        elif not self._batch:
            self.by_name[name] = "body"
            self._set_type(name, annotation)
        elif annotation is _EMPTY:
            self.by_name[name] = "batch"
        elif typing.get_origin(annotation) is list:
            self.by_name[name] = "bodies"
            self._set_type(name, typing.get_args(annotation)[0])
        else:
            raise self._invalid(
                name, "must accept a batch", "annotate it as Batch[T] or as list[T]"
            )

    def _set_type(self, name: str, annotation: object) -> None:
        if isinstance(annotation, str):
            raise self._invalid(
                name,
                f"has the annotation {annotation!r}, which cannot be resolved at run time",
                "import the type outside `if TYPE_CHECKING:`, and define it at module level",
            )
        if annotation in _ANYTHING or isinstance(annotation, typing.TypeVar):
            return
        if annotation is Message:
            hint = "use the type of the body, or Delivery, which also has the id and the headers"
            raise self._invalid(name, "is a Message, which handlers do not receive", hint)
        unsupported = unsupported_type(annotation)
        if unsupported is not None:
            raise self._invalid(
                name,
                f"has the unsupported body type {unsupported}",
                "use bytes, str, JSON-able types, a dataclass, a msgspec struct or a pydantic "
                "model",
            )
        self.type = annotation

    def check(self) -> None:
        """Reject invalid combinations. Without a body parameter, use the T of `Delivery[T]`."""
        if self.takes is None and self.wants_delivery:
            self._set_type(next(iter(self.by_name)), self._delivery_type)
        if self._batch and self.wants_delivery:
            name = next(name for name, role in self.by_name.items() if role == "delivery")
            hint = "use batch.deliveries, or the outcomes of Batch itself"
            raise self._invalid(name, "cannot be a Delivery in a batch consumer", hint)

    def _invalid(self, name: str, what: str, hint: str | None = None) -> InvalidOption:
        return InvalidOption(
            f"{self._handler_name}: the parameter {name!r} {what}",
            hint=hint or "give the parameter a default, or remove it",
            argument=name,
        )


def _check_callable(function: object, handler_name: str) -> None:
    if not callable(function):
        raise InvalidOption(f"{handler_name} cannot be called", hint=_not_callable_hint(function))
    code = _code_of(function)
    if inspect.isgeneratorfunction(code) or inspect.isasyncgenfunction(code):
        raise InvalidOption(
            f"{handler_name} is a generator function, so calling it would not run its code",
            hint="remove the yield; with batch= a handler gets many messages at once",
        )
    if isinstance(function, type):
        raise InvalidOption(
            f"{handler_name} is a class; expected a function or a callable instance",
            hint="decorate a function, or register an instance that can be called",
        )


def _not_callable_hint(function: object) -> str:
    if isinstance(function, str):
        return "pass options as keywords: @queue.consumer(group=...)"
    if isinstance(function, classmethod):
        return "register it after the class definition: queue.consumer(TheClass.the_method)"
    return "decorate a function: @queue.consumer"


def is_unbound_method(function: Callable[..., object]) -> bool:
    """Return whether `function` is defined in a class body and takes `self` or `cls`."""
    owner = getattr(function, "__qualname__", "").rpartition(".")[0]
    if not inspect.isfunction(function) or not owner or owner.endswith("<locals>"):
        return False
    return next(iter(inspect_signature(function).parameters), None) in {"self", "cls"}


def _annotations_of(
    function: Callable[..., object], parameters: Sequence[Parameter]
) -> dict[str, Any]:
    """Return every parameter's annotation; one that cannot be evaluated stays a string."""
    inner = inspect.unwrap(function)
    while isinstance(inner, functools.partial):
        inner = inner.func
    if not (inspect.isfunction(inner) or inspect.ismethod(inner)):
        inner = type(inner).__call__
    try:
        hints = typing.get_type_hints(inner, include_extras=True)
    except Exception:  # noqa: BLE001 - evaluated individually below
        hints = {}
    namespace = getattr(inner, "__globals__", {})
    found: dict[str, Any] = {}
    for parameter in parameters:
        annotation = hints.get(parameter.name, parameter.annotation)
        if isinstance(annotation, str):
            annotation = _evaluate(annotation, namespace)
        with suppress(NameError):  # An alias of an undefined name is reported by the caller.
            annotation = resolve_alias(annotation)
        found[parameter.name] = annotation
    return found


def _evaluate(text: str, namespace: dict[str, Any]) -> object:
    # get_type_hints is the only public way to evaluate an annotation string.
    probe = type("probe", (), {"__annotations__": {"it": text}})
    try:
        return typing.get_type_hints(probe, namespace, {}, include_extras=True)["it"]
    except Exception:  # noqa: BLE001 - an annotation can be any expression
        return text


def _type_argument(annotation: object, name: str) -> object:
    """Return T if `annotation` is embedq's `name[T]`, possibly optional; otherwise None.

    The bare class yields `_EMPTY`. An unevaluated string is matched by name, and is returned whole
    if it has a type argument.
    """
    if isinstance(annotation, str):
        found = _WRAPPER_ANNOTATION.match(annotation)
        bare = annotation if found and found[2] else _EMPTY
        return bare if found and found[1] == name else None
    origin, inner = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return _type_argument(inner[0], name)
    if origin in {typing.Union, types.UnionType}:
        others = [each for each in inner if each is not types.NoneType]
        return _type_argument(others[0], name) if len(others) == 1 else None
    kind = origin or annotation
    if not isinstance(kind, type) or kind.__module__.partition(".")[0] != "embedq":
        return None
    if kind.__name__ != name:
        return None
    return inner[0] if inner else _EMPTY


def _caller(
    function: Callable[..., object], parameters: Sequence[Parameter], roles: dict[str, Role]
) -> Call:
    """Return a function that maps body and delivery to the handler's parameters."""
    positional: list[tuple[object, Role | None]] = []
    named: dict[str, Role] = {}
    last = 0
    for parameter in parameters:
        role = roles.get(parameter.name)
        if parameter.kind in _POSITIONAL or (parameter.kind is Parameter.VAR_POSITIONAL and role):
            positional.append((parameter.default, role))
            last = len(positional) if role else last
        elif role is not None:
            named[parameter.name] = role
    wanted = [role if role in {None, "delivery"} else "body" for _, role in positional[:last]]
    if not named:
        short = _fast_call(function, wanted)
        if short is not None:
            return short

    def call(body: object, delivery: object) -> object:
        def value(default: object, role: Role | None) -> object:
            if role is None:
                return default
            return delivery if role == "delivery" else body

        args = [value(default, role) for default, role in positional[:last]]
        kwargs = {name: value(None, role) for name, role in named.items()}
        return function(*args, **kwargs)

    return call


def _fast_call(function: Callable[..., object], wanted: list[str | None]) -> Call | None:
    """Return a low-overhead caller for the most common signatures."""
    if wanted == ["body"]:
        return lambda body, _: function(body)
    if wanted == ["body", "delivery"]:
        return function
    if wanted == ["delivery"]:
        return lambda _, delivery: function(delivery)
    return None if wanted else lambda _, __: function()
