"""Store the result of a job or a step, and read it back with its types.

Storing never fails, because the function has already had its effects. The reader of a result that
cannot be restored gets an error instead. `support.stored_result` defines the stored form.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from types import NoneType
from typing import Any, Final, NamedTuple

import msgspec

from embedq.errors import InvalidPayload
from embedq.jobs.encoding import lost_classes, marked_json, type_tree
from embedq.jobs.encoding.value_codec import UNTYPED, DeferredCodec, ValueCodec, is_json
from embedq.serialization.pydantic_dump import without_marks
from embedq.support.stored_result import (
    SEPARATOR,
    STORED_BYTES_MAX,
    Trailer,
    join,
    split,
    unstored,
)

#: The maximum size of the JSON of a result.
RESULT_BYTES_MAX: Final = 1 << 20
#: The result of a job whose exception a hook has suppressed. It is None for every annotation.
NO_RESULT: Final = b"\tnull"
_MISMATCH: Final = (
    ", which succeeded but returned a value that does not match its return annotation"
)
_CHANGED: Final = "the annotated type would omit, add or change a part of it"
_UNSTORED_STEP_HINT: Final = (
    "to continue without the result, annotate the step's function with `-> None` and redrive the "
    "job; to run the step again, make it return a JSON value such as an id, and use --reopen"
)
_UNREADABLE_STEP_HINT: Final = (
    "make the return annotation of the step's function accept the stored result, for example with "
    "a default for a new field; then redrive the job"
)
_encode = msgspec.json.Encoder().encode


class Unstorable(NamedTuple):
    """A job returns this in place of a value that it has found to be invalid."""

    reason: str


def encode_result(codec: ValueCodec, value: object, what: str, function: object = None) -> bytes:
    """Return the stored form of the return value of a job, or of a step's `function`."""
    try:
        if (cls := type(value)) in codec.scalars and cls is not str:  # a str can be invalid
            return _encode(value)
        if isinstance(value, Unstorable):
            return unstored(value.reason)
        json, trailer = _encode_value(codec, value, what, function)
        return _within_limits(json, trailer)
    except InvalidPayload as error:
        return unstored(error.message.removeprefix(f"cannot encode {what}: "))
    except (Exception, SystemExit) as error:  # noqa: BLE001  # serializers are application code
        return unstored(f"encoding it raised {type(error).__qualname__}")


def _within_limits(json: bytes, trailer: Trailer | None) -> bytes:
    if len(json) > RESULT_BYTES_MAX and len(without_marks(json)) > RESULT_BYTES_MAX:
        return unstored(f"it is {len(json)} bytes; the limit is {RESULT_BYTES_MAX}")
    data = json if trailer is None else join(json, trailer)
    if len(data) > STORED_BYTES_MAX:
        return unstored(f"it exceeds {STORED_BYTES_MAX} bytes together with its types")
    return data


def _encode_value(
    codec: ValueCodec, value: object, what: str, function: object
) -> tuple[bytes, Trailer | None]:
    writer = codec
    if isinstance(codec, DeferredCodec):
        writer = UNTYPED if is_json(value) else codec.resolved
    json = None
    if writer.is_typed:
        with suppress(Exception, SystemExit):  # validators are application code
            return _encode_exactly(writer, value, what)
    else:
        with suppress(Exception):  # comparisons are application code
            json = UNTYPED.encode(value, what, exact=False)
            if UNTYPED.decode(json, what) == value:
                return json, None
    try:
        tree = type_tree.TypeTree(value)
    except RecursionError:
        raise InvalidPayload("the value is nested too deeply or contains itself") from None
    stored = _encode_loosely(writer, value, tree, what) if writer.is_typed else None
    json, trailer = stored or (encode_untyped(value, tree, json, what), Trailer(tree.root))
    if writer.is_typed and stored is None:
        trailer.form = "classes" if tree.has_classes else "standard"
    if writer.is_typed or tree.has_classes or tree.has_named_tuples or tree.has_zones:
        try:
            received = _read(codec, json, trailer, what)
        except InvalidPayload:
            trailer.unreadable = True
        else:
            with suppress(Exception):  # a broken log handler must not discard the result
                if tree.has_classes or tree.has_named_tuples:
                    lost_classes.warn_of_lost_class(what, function, value, received)
    return json, None if trailer == Trailer() else trailer


def _encode_exactly(codec: ValueCodec, value: object, what: str) -> tuple[bytes, Trailer | None]:
    """Encode a value that the annotation restores, apart from its zones. Raises InvalidPayload."""
    json, types = codec.encode_zoned(value, what) or (_encode_checked(codec, value, what), None)
    if codec.contents.has_unions and (members := _members(codec, value, json, types, what)):
        types = members
    elif not codec.contents.is_json:  # for a reader that does not have the annotation
        types = type_tree.TypeTree(codec.decode_tree(json, types, what), "annotated").root
    return json, None if types is None else Trailer(types)


def _members(
    codec: ValueCodec, value: object, json: bytes, zones: type_tree.Node, what: str
) -> type_tree.Node:
    """Return the whole tree of a value if a union would read another member without it."""
    with suppress(Exception, SystemExit):  # validators are application code
        if (whole := type_tree.TypeTree(value).root) is not None:
            read = type_tree.TypeTree(codec.decode_tree(json, zones, what)).root
            if whole != read != type_tree.TypeTree(codec.decode_tree(json, whole, what)).root:
                return whole
    return None


def _encode_checked(codec: ValueCodec, value: object, what: str) -> bytes:
    """A faster `codec.encode` for a value without zones."""
    with suppress(Exception):  # the slower check below reports the reason
        json = UNTYPED.encode(value, what, exact=False)
        if codec.decode(json, what) == value:
            return json
    return codec.encode(value, what)  # the annotation may still convert it without loss


def _encode_loosely(
    codec: ValueCodec, value: object, tree: type_tree.TypeTree, what: str
) -> tuple[bytes, Trailer] | None:
    """Encode a value that the annotation accepts if the tree restores its `Any` parts."""
    with suppress(Exception, SystemExit):  # validators are application code
        json = codec.encode(value, what, exact=False)
        received = codec.decode_tree(json, tree.root, what)
        if not tree.loses_zone(received):
            return json, Trailer(tree.root)
    return None


def encode_untyped(
    value: object, tree: type_tree.TypeTree, json: bytes | None, what: str
) -> bytes:
    """Encode a value as if there were no annotation. `json` is the usual form, if it is known."""
    if tree.needs_text_keys:
        value = type_tree.with_text_keys(value)
    if json is None or tree.needs_text_keys:
        json = UNTYPED.encode(value, what, exact=False)
    msgspec.json.decode(json, type=msgspec.Raw)  # a custom serializer can write anything
    return json


def is_mismatch(data: bytes) -> bool:
    """Return whether a result was already unreadable when its function returned it."""
    if SEPARATOR not in data:
        return data.endswith(marked_json.MISMATCH_MARK)
    trailer = split(data)[1]
    return trailer is not None and trailer.unreadable


def decode_result(codec: ValueCodec, data: bytes, what: str, redact: Callable[[str], str]) -> Any:  # noqa: ANN401
    """Return the result of a job that has succeeded, or raise InvalidPayload.

    `redact` hides secrets in the description of a problem, which can quote the value.
    """
    if data == NO_RESULT:
        return None
    try:
        return _read(codec, *split(data), what)
    except InvalidPayload as error:
        message, hint = redact(error.message), error.hint
    raise InvalidPayload(message, hint=hint)


def _read(codec: ValueCodec, json: bytes, trailer: Trailer | None, what: str) -> Any:  # noqa: ANN401
    if trailer is not None and trailer.error is not None:
        raise InvalidPayload(
            f"{what} could not be stored, although its function succeeded: {trailer.error}",
            hint="return a value that has a JSON form, such as an id or the location of a file",
        )
    try:
        if trailer is None:
            is_marked = json.endswith(marked_json.MISMATCH_MARK)
            return _read_marked(codec, json, what) if is_marked else codec.decode(json, what)
        if trailer.form == "annotation":
            return codec.decode_tree(json, trailer.types, what)
        return _read_unannotated(codec, json, trailer, what)
    except InvalidPayload as error:
        if trailer is not None or json.endswith(marked_json.MISMATCH_MARK):
            error.hint = "correct the annotation, or read the JSON with handle.status().result"
        raise
    except (Exception, SystemExit) as error:  # validators are application code
        raise InvalidPayload(f"cannot decode {what}: {error!r}") from error


def _read_unannotated(codec: ValueCodec, json: bytes, trailer: Trailer, what: str) -> object:
    """Read a value whose JSON was written without its annotation, which may have changed since."""
    if isinstance(codec, DeferredCodec):  # the value need not match it
        with suppress(InvalidPayload):
            return _read_unannotated(codec.resolved, json, trailer, what)
    if not codec.is_typed:
        return UNTYPED.decode_tree(json, trailer.types, what)
    what += _MISMATCH
    if trailer.form == "standard":
        return _annotated(codec, UNTYPED.decode_tree(json, trailer.types, what), what)
    value = codec.decode_tree(json, trailer.types, what)
    if is_json(value) and value == UNTYPED.decode_tree(json, trailer.types, what):
        return value  # the annotation asks for the JSON form of the classes
    tree = type_tree.TypeTree(value)
    # A field that the application's serializer omits has its default, which can have any type.
    has_same_types = tree.has_custom_fields or _encode(tree.root) == _encode(trailer.types)
    if has_same_types and _is_same_json(encode_untyped(value, tree, None, what), json):
        return value
    raise InvalidPayload(f"cannot decode {what}: {_CHANGED}")


def _annotated(codec: ValueCodec, value: object, what: str) -> object:
    """Return a value of standard types as the annotated type, or raise InvalidPayload."""
    try:
        return _read(codec, *_encode_exactly(codec, value, what), what)
    except InvalidPayload as error:
        message = error.message.replace("cannot encode", "cannot decode", 1)
    if codec.is_instance(value):
        return value
    if stored := _encode_loosely(codec, value, type_tree.TypeTree(value), what):
        return _read(codec, *stored, what)
    raise InvalidPayload(message)


def _is_same_json(first: bytes, second: bytes) -> bool:
    """Compare two values, ignoring the order of arrays, because that of a set can vary."""

    def unordered(value: object) -> object:
        if isinstance(value, dict):
            return {key: unordered(item) for key, item in value.items()}
        return sorted(map(unordered, value), key=repr) if isinstance(value, list) else value

    values = [msgspec.json.decode(each) for each in (first, second)]
    return values[0] == values[1] or unordered(values[0]) == unordered(values[1])


def _read_marked(codec: ValueCodec, json: bytes, what: str) -> object:
    value = codec.decode(json, what + _MISMATCH)
    if not marked_json.is_stored_as(value, json):
        raise InvalidPayload(f"cannot decode {what}{_MISMATCH}: {_CHANGED}")
    return value


class StepCodec(ValueCodec):
    """Stores and reads the results of a step whose return annotation has the given codec."""

    def __init__(self, codec: ValueCodec) -> None:
        super().__init__()
        self._codec = codec

    def encode_result(self, value: object, what: str, function: object = None) -> bytes:
        """Return the stored form of the return value of `function`."""
        return encode_result(self._codec, value, what, function)

    def decode(self, data: bytes | msgspec.Raw, what: str) -> Any:  # noqa: ANN401
        """Return the result in `data`, or raise InvalidPayload."""
        codec, data = self._codec, bytes(data)
        json, trailer = split(data) if SEPARATOR in data else (data, None)
        # This annotation lets a job continue without a result that no annotation can restore.
        if trailer and trailer.form == "annotation" and codec.annotation is NoneType:
            return None
        try:
            return _read(codec, json, trailer, what)
        except InvalidPayload as error:
            is_unstored = trailer is not None and trailer.error is not None
            error.hint = _UNSTORED_STEP_HINT if is_unstored else _UNREADABLE_STEP_HINT
            raise
