"""Encode one argument or result as JSON, and decode it by its annotation."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import cached_property, lru_cache, partial
from types import BuiltinFunctionType, FunctionType, MethodType, NoneType
from typing import TYPE_CHECKING, Any, Final, Literal, Union

import msgspec

from embedq.errors import InvalidPayload, invalid_value
from embedq.jobs.encoding import marked_json
from embedq.jobs.encoding.annotations import resolve
from embedq.payload import JSON, decode, encode, unsupported_type
from embedq.support.imports import imported_module
from embedq.support.lazy_modules import lazy_module
from embedq.support.pydantic_dump import without_marks
from embedq.support.roundtrip import MaskedSecretError, children, strip_metadata, union_members
from embedq.workers.signature import inspect_signature

if TYPE_CHECKING:
    from embedq.jobs.encoding import untyped
else:
    untyped = lazy_module("embedq.jobs.encoding.untyped", globals())

_log = logging.getLogger("embedq.jobs")

#: The maximum encoded size of the result of a job or a step.
RESULT_BYTES_MAX: Final = 1 << 20
_UNTYPED_HINT: Final = "use JSON values, or annotate the exact type, such as a dataclass"
_SCALARS: Final = (int, bool, NoneType)
_encode = msgspec.json.Encoder().encode
_JSON_KINDS: Final = {dict: "dict", list: "list", str: "string", int: "number", float: "number"}
#: The job or step function and the class name of each change that has been logged.
_warned: Final[set[tuple[object, str]]] = set()

Role = Literal["argument", "result", "step"]


class ValueCodec:
    """Converts the values of one annotation, which must be a type that JSON can be decoded to."""

    _problem = "the return annotation does not specify that type"

    def __init__(self, annotation: Any = Any) -> None:  # noqa: ANN401
        self._annotation = annotation
        self.is_typed = annotation is not Any
        #: The classes whose instances always arrive unchanged.
        self.scalars = _scalars(annotation)
        # `payload` stores a top-level str or bytes verbatim. Inside a list, both become JSON.
        self._list_type = list[annotation]
        self._is_plain = annotation in (Any, str, float, *_SCALARS)
        decoder = msgspec.json.Decoder(annotation if self._is_plain else Any)
        self._decode_plain: Callable[[bytes | msgspec.Raw], Any] = decoder.decode

    @property
    def plain_decoder(self) -> Callable[[msgspec.Raw], Any] | None:
        """A faster `decode` that raises `msgspec.DecodeError`, or None if there is none."""
        return self._decode_plain if self._is_plain and type(self) is ValueCodec else None

    def encode(self, value: object, what: str, *, exact: bool = True) -> bytes:
        """Return `value` as JSON, or raise InvalidPayload if it would be decoded differently.

        Unless `exact` is set, a value of type `Any` may change, as from a tuple to a list.
        """
        untyped = self._annotation is Any
        if type(value) in self.scalars and type(value) is not str:  # a str can be invalid
            return _encode(value)
        try:
            list_type = None if untyped and not exact else self._list_type
            return encode([value], list_type, exact=exact)[1][1:-1]
        except InvalidPayload as error:
            text = f"cannot encode {what}: {_reason(error)}"
            raise InvalidPayload(text, hint=self._hint(error, value)) from None

    def normalize(self, value: object) -> object:
        """Convert the untyped tuples and the lazy strings in an argument, if `encode` fails."""
        with suppress(InvalidPayload):
            self.encode(value, "an argument")
            return value
        try:
            return untyped.normalize(value, self._annotation)
        except (RecursionError, ValueError):  # `encode` reports an invalid value
            return value

    def _hint(self, error: InvalidPayload, value: object, /) -> str:
        if isinstance(error.__cause__, MaskedSecretError):
            return (
                "pass an id and look the secret up in the job, or store it in plain text with a "
                "field_serializer that returns get_secret_value()"
            )
        if self.is_typed and children(value) is not None and error.details.get("field") != "$[0]":
            return str(error.hint)
        if self.is_typed:
            return f"the value must be a valid {inspect.formatannotation(self._annotation)}"
        return _UNTYPED_HINT

    def encode_result(self, value: object, what: str, function: object = None) -> bytes:
        """Encode the return value of a job, or of a step's `function`, and check its size."""
        if (cls := type(value)) in self.scalars and cls is not str:  # `encode`, inlined
            return _encode(value)
        is_exact = self.is_typed
        try:  # if an exact encoding succeeds, the annotation asks for every conversion
            data = self.encode(value, what, exact=is_exact)
        except InvalidPayload:
            is_exact = False
            data = self.encode(value, what, exact=False)
        try:
            if not is_exact and (change := _find_change(value, self.decode(data, what))):
                _warn(what, function, value, change, self._problem)
        except Exception:  # noqa: BLE001, S110  # a validator must not fail the result here
            pass
        check_result_size(data, what)
        return data

    def decode(self, data: bytes | msgspec.Raw, what: str) -> Any:  # noqa: ANN401
        """Return the value in `data`, or raise InvalidPayload."""
        try:
            if self._is_plain:
                return self._decode_plain(data)
            values: Any = decode(JSON, b"[%b]" % data, self._list_type)
        except (InvalidPayload, msgspec.DecodeError) as error:
            raise InvalidPayload(
                f"cannot decode {what}: {_reason(error)}",
                hint="check that the annotation still matches the stored value",
            ) from None
        return values[0]


def check_result_size(data: bytes, what: str) -> None:
    """Raise InvalidPayload if the encoded result of a job or a step is too large."""
    if len(data) > RESULT_BYTES_MAX and len(without_marks(data)) > RESULT_BYTES_MAX:
        raise InvalidPayload(
            f"{what} is {len(data)} bytes; the limit is {RESULT_BYTES_MAX}",
            hint="write the data to a file or a database and return its location",
        )


def _contains_row(value: object) -> bool:
    """Return whether a value is or contains a Row of PySpark, which JSON stores as an array."""
    if (types := imported_module("pyspark.sql.types")) is None:
        return False
    return isinstance(value, types.Row) or any(
        map(_contains_row, (children(value) or {}).values())
    )


def _find_change(sent: Any, received: Any) -> tuple[object, str] | None:  # noqa: ANN401
    """Return the first object that arrives as another kind of value, and that kind."""
    sent = list(sent) if type(sent) is tuple and type(received) is list else sent  # harmless
    try:
        if sent == received:
            return None
    except Exception:  # noqa: BLE001, S110  # comparisons are application code
        pass
    kind = _JSON_KINDS.get(type(received))
    if kind and not isinstance(sent, type(received)):
        return sent, kind
    if kind == "dict" and sent.keys() == received.keys():  # otherwise the keys are compared
        sent, received = sent.values(), map(received.get, sent)
    elif kind not in {"list", "dict"}:
        sent, received = (children(sent) or {}).values(), (children(received) or {}).values()
    return next(filter(None, map(_find_change, sent, received)), None)


def _warn(what: str, step: object, result: object, change: tuple[object, str], why: str) -> None:
    """Log once for each function and class that a part of `result` is not restored."""
    changed, kind = change
    function = step.func if isinstance(step, partial) else step
    source = what if function is None else getattr(function, "__code__", type(function))
    if (source, name := type(changed).__qualname__) in _warned:
        return
    _warned.add((source, name))
    if _contains_row(changed):
        _log.warning(
            "%s: a Spark Row is stored as a list, without its field names; return row.asDict(), "
            "with recursive=True if it has struct columns",
            what,
        )
        return
    annotation = "an exact return annotation, such as a dataclass"
    with suppress(Exception):  # only an annotation that restores this result is suggested
        type_codec(hint := _annotation_of(result)).encode(result, what)
        annotation = f"the annotation `-> {inspect.formatannotation(hint)}`".replace(
            "__main__.", ""
        )
    _log.warning(
        "%s: a value of type %s is stored as a %s, because %s; to keep its type, return the "
        "result from a function with %s",
        *(what, name, kind, why, annotation),
    )


def _annotation_of(value: Any) -> Any:  # noqa: ANN401
    """Return the class of a value, with the item types of a built-in container."""
    cls: Any = type(value)
    if cls not in {dict, list, tuple, set, frozenset} or not value:
        return cls
    parts = (value, value.values()) if cls is dict else (value,)
    items = [Union[tuple(map(_annotation_of, each))] for each in parts]  # noqa: UP007
    return cls[(*items, ...) if cls is tuple else tuple(items)]


def _scalars(annotation: object) -> frozenset[type]:
    members = union_members(annotation)
    if members == [Any]:
        members = [*_SCALARS, str]
    return frozenset(members if all(each in (*_SCALARS, str) for each in members) else ())


def _reason(error: Exception) -> str:
    """Describe an error without the list that `ValueCodec` wraps around the value."""
    if not isinstance(error, InvalidPayload):
        return str(error)
    reason = error.message.partition(": ")[2] or error.message
    path = str(error.details.get("field", "")).removeprefix("$").removeprefix("[0]")
    return reason.replace(" - at `$[0]`", "").replace("`$[0]", "`$") + (path and f" (at `{path}`)")


UNTYPED: Final = ValueCodec()


def _is_json(value: Any) -> bool:  # noqa: ANN401
    """Return whether `value` consists only of the classes that plain JSON is decoded to."""
    with suppress(RecursionError):
        if type(value) is dict:
            return all(type(key) is str and _is_json(item) for key, item in value.items())
        if type(value) is list:
            return all(map(_is_json, value))
    return type(value) in (*_SCALARS, str, float)


class DeferredCodec(ValueCodec):
    """For an annotation that uses names from outside its module, such as a TYPE_CHECKING import.

    The names are looked up only when a value needs them. JSON values need not match the type.
    """

    def __init__(self, make_codec: Callable[[], ValueCodec]) -> None:
        super().__init__()
        self._make_codec = make_codec

    @cached_property
    def _resolved(self) -> ValueCodec:
        return self._make_codec()

    def normalize(self, value: object) -> object:
        """See `ValueCodec.normalize`."""
        if _is_json(value):
            return value
        return self._resolved.normalize(value)

    def encode_argument(self, value: object, what: str) -> tuple[bytes, bool]:
        """Return `value` as JSON, and whether it must be decoded by the annotation."""
        if _is_json(value):
            return UNTYPED.encode(value, what), False
        try:
            return self._resolved.encode(value, what), True
        except InvalidPayload:
            with suppress(InvalidPayload):
                return UNTYPED.encode(value, what), False
            raise

    def encode_result(self, value: object, what: str, function: object = None) -> bytes:
        """See `ValueCodec.encode_result`."""
        if not _is_json(value):
            with suppress(InvalidPayload):
                return self._resolved.encode_result(value, what, function)
        return UNTYPED.encode_result(value, what, function)

    def decode(self, data: bytes | msgspec.Raw, what: str) -> Any:  # noqa: ANN401
        """Decode by the annotation if that converts something, and otherwise as plain JSON."""
        plain = UNTYPED.decode(data, what)
        if plain is None or isinstance(plain, bool):
            return plain
        try:
            value = self._resolved.decode(data, what)
        except InvalidPayload:
            return plain
        return plain if _is_json(value) else value  # a TypedDict would drop undeclared keys


class _UnusableCodec(ValueCodec):
    """For an annotation that cannot be resolved or decoded. Values arrive in their JSON form.

    Results keep the types whose JSON form would be misread without an error. See `marked_json`.
    """

    def __init__(self, problem: str, role: Role, *, text_is_decimal: bool = False) -> None:
        super().__init__()
        self._problem = problem
        self._role = role
        self._text_is_decimal = text_is_decimal
        if role != "argument":  # any producer can write an argument
            self._decode_plain = partial(marked_json.decode, decimals=role == "step")

    def _hint(self, _error: InvalidPayload, _value: object, /) -> str:
        remedy = "use JSON values, or annotate one type, such as bytes or a module-level dataclass"
        return f"{self._problem}; {remedy}"

    def encode(self, value: object, what: str, *, exact: bool = True) -> bytes:
        if self._role != "argument":
            with suppress(RecursionError):  # reported by the encoder
                value = marked_json.mark(value, decimals=self._role == "step")
        return super().encode(value, what, exact=exact)

    def decode(self, data: bytes | msgspec.Raw, what: str) -> Any:  # noqa: ANN401
        value = super().decode(data, what)
        if self._text_is_decimal and isinstance(value, str):
            with suppress(ArithmeticError):
                return Decimal(value)
        return value


def _allows(annotation: object, cls: type) -> bool:
    """Return whether the annotation is known to include instances of `cls`."""
    for member in map(strip_metadata, union_members(annotation)):
        with suppress(TypeError):  # not a class
            if issubclass(cls, member):  # type: ignore[arg-type]
                return True
    return False


def _codec_for(hint: object, role: Role) -> ValueCodec:
    if hint is object or hint is Any:
        return UNTYPED
    if unsupported_type(list[hint]) is None:  # type: ignore[valid-type]
        return ValueCodec(hint)
    return _UnusableCodec(
        f"JSON cannot be decoded to the annotation {inspect.formatannotation(hint)}",
        role,
        text_is_decimal=role == "result" and _allows(hint, Decimal) and not _allows(hint, str),
    )


def annotation_codec(
    annotation: object,
    function: Callable[..., object],
    *,
    optional: bool = False,
    role: Role = "argument",
) -> ValueCodec:
    """Return the codec for one of a function's annotations, which may be a string."""
    if annotation is inspect.Parameter.empty:
        return UNTYPED

    def evaluate(*, search: bool) -> ValueCodec | None:
        if (resolved := resolve(annotation, function, search=search)) is None:
            return None
        hint = resolved.hint
        with suppress(NameError, AttributeError, TypeError):
            hint = hint | None if optional and hint not in (Any, object) else hint
            return _codec_for(hint, role)
        return None

    problem = f"the annotation {annotation!r} cannot be resolved at run time"
    return evaluate(search=False) or DeferredCodec(
        lambda: evaluate(search=True) or _UnusableCodec(problem, role)
    )


def type_codec(hint: object) -> ValueCodec:
    """Return the codec for a type. Raises InvalidOption if JSON cannot be decoded to it."""
    codec = None
    if not isinstance(hint, str):  # probably a timeout, and a forward reference has no namespace
        with suppress(NameError, TypeError):
            codec = _codec_for(hint, "argument")
    if codec is None or isinstance(codec, _UnusableCodec):
        remedy = "use a type such as bool, list[str] or a dataclass"
        raise invalid_value("type", hint, "a type that JSON can be decoded to", remedy)
    return codec


_SIMPLE_CODECS: Final[dict[object, ValueCodec]] = {
    Any: UNTYPED,
    None: ValueCodec(NoneType),
    "None": ValueCodec(NoneType),
    bool: ValueCodec(bool),
    "bool": ValueCodec(bool),
    int: ValueCodec(int),
    "int": ValueCodec(int),
    float: ValueCodec(float),
    "float": ValueCodec(float),
    str: ValueCodec(str),
    "str": ValueCodec(str),
}
_SIMPLE_ANNOTATIONS: Final = frozenset(map(type, _SIMPLE_CODECS))


def step_codec(function: Callable[..., object]) -> ValueCodec:
    """Return the codec for the result of a step."""
    # Each run replays all steps, often with new closures, and `inspect.signature` is slow.
    if type(function) is MethodType:
        function = function.__func__
    if type(function) is FunctionType and not function.__dict__:
        try:
            annotation = function.__annotations__.get("return", Any)
        except Exception:  # noqa: BLE001  # Python 3.14 evaluates annotations on access
            annotation = ()
        if type(annotation) in _SIMPLE_ANNOTATIONS and (codec := _SIMPLE_CODECS.get(annotation)):
            return codec
    elif type(function) is BuiltinFunctionType:
        return UNTYPED
    function = getattr(function, "__func__", function)
    # Caching a closure or a partial would keep the objects that it refers to alive.
    if inspect.isfunction(function) and function.__closure__ is None:
        return _cached_result_codec(function)
    return result_codec(function)


def result_codec(function: Callable[..., object], *, is_job: bool = False) -> ValueCodec:
    """Return the codec for a function's return annotation."""
    role: Role = "result" if is_job else "step"
    if isinstance(function, type):
        return _codec_for(function, role)
    try:
        return annotation_codec(inspect_signature(function).return_annotation, function, role=role)
    except ValueError:  # Some built-in functions have no signature.
        return UNTYPED


_cached_result_codec = lru_cache(maxsize=512)(result_codec)
