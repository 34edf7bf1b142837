"""Serialize pydantic models, usually without running their validators.

The form of a model depends on its class, and not on its values. It is that of `model_dump_json()`,
unless validation could lose a value from it. In that case, the core schema gives the options for
the keys and the form that validation expects, and the two forms are merged where that is valid.

A tab and a space mark the key of a field that is not set. Other readers ignore this whitespace.
"""

import inspect
import os
import re
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Set as AbstractSet
from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, get_args

import msgspec

from embedq.serialization.roundtrip import MaskedSecretError, children

#: Arguments for `model_dump_json`, in order of preference.
DUMP_OPTIONS: Final[tuple[dict[str, bool], ...]] = (
    {},
    {"round_trip": True, "by_alias": False},
    {"round_trip": True, "by_alias": True},
)
_SERIALIZERS: Final = ("PlainSerializer", "WrapSerializer")
_MASK: Final = b"**********"
#: The serializer of `Secret[T]`. In older pydantic versions it is a local function of this method.
_SECRET_SERIALIZERS: Final = ("_serialize_secret", "Secret.__get_pydantic_core_schema__.")
_RECORDS: Final = ("model-fields", "dataclass-args", "typed-dict")
#: Schema entries that can hold application data.
_DATA_KEYS: Final = ("default", "metadata", "config", "expected", "custom_error_context")
_decode_level: Final[Any] = msgspec.json.Decoder(dict[str, msgspec.Raw] | list[msgspec.Raw]).decode
#: Indented JSON does not match, because a line break follows its braces and commas.
_MARKS: Final = re.compile(rb'\t(?<=[{,]\t) "')
#: An unset field that is null, with the comma that precedes it, or all such fields after a brace.
_UNSET_NULLS: Final = re.compile(rb',\t "[^"]*":null|(?<={)(?:\t "[^"]*":null,?)+')
_TAB, _BRACE = b"\t{"  # an integer is found much faster than bytes
#: The prefix of a marked key while its object is parsed. It is random, so no data contains it.
_PREFIX: Final = os.urandom(12).hex()
_QUOTED_PREFIX: Final = b'"' + _PREFIX.encode()

Schema = Mapping[str, Any]
#: For a field's keys in the default and the valid form: whether validation needs the latter.
Renamed = Mapping[tuple[str, str], bool]


def dump_model(model: Any, *, marked: bool = False) -> bytes:  # noqa: ANN401
    """Return a model as JSON. Raises MaskedSecretError if a secret was written as its mask."""
    info = _inspect_model(model.__class__)
    options = {} if info.options and _validator_restores(model, info) else info.options
    try:
        if info.is_direct and not options:
            body: bytes = model.__pydantic_serializer__.to_json(model)
        else:
            body = model.model_dump_json(**options).encode()
    except (TypeError, KeyError):  # Python 3.11 raises either for a repeated keyword argument.
        # The model can override the method and set these options itself.
        if not options:
            raise
        body = model.model_dump_json().encode()
    else:
        if options and info.renamed is not None:
            default = msgspec.Raw(model.model_dump_json().encode())
            body = msgspec.json.encode(_merge(default, msgspec.Raw(body), info.renamed))
    check_secrets(model, body)
    return mark_unset(model, body) if marked and info.may_have_defaults else body


def excluded_fields(record: object) -> set[str]:
    """Return the fields that a model omits from its JSON with `exclude` or `exclude_if`."""
    return {
        name
        for name, field in getattr(type(record), "model_fields", {}).items()
        if field.exclude
        or ((omits := getattr(field, "exclude_if", None)) and omits(getattr(record, name, None)))
    }


def serialized_fields(cls: type) -> set[str]:
    """Return the fields of a model whose JSON form the application's serializers decide."""
    fields = getattr(cls, "model_fields", {})
    decorators = getattr(getattr(cls, "__pydantic_decorators__", None), "field_serializers", {})
    named = {name for each in decorators.values() for name in each.info.fields}
    return {
        name
        for name, field in fields.items()
        if not named.isdisjoint({name, "*"})
        or any(type(each).__name__ in _SERIALIZERS for each in field.metadata)
    }


def has_serializer(annotation: object) -> bool:
    """Return whether the metadata in an annotation decides the JSON form of a value."""
    is_serializer = type(annotation).__name__ in (*_SERIALIZERS, "EncodedBytes")
    return is_serializer or any(map(has_serializer, get_args(annotation)))


def may_lose_fields(cls: type) -> bool:
    """Return whether a model's validation may read other keys than its JSON has."""
    if not hasattr(cls, "model_dump_json"):
        return False
    info = _inspect_model(cls)
    return info.edits_input or bool(info.lost)


def reads_other_keys(cls: type) -> bool:
    """Return whether the validation of a model can use keys that belong to none of its fields."""
    aliases = (field.validation_alias for field in getattr(cls, "model_fields", {}).values())
    choices = (each for alias in aliases for each in getattr(alias, "choices", [alias]))
    return any(hasattr(each, "path") for each in choices) or (
        hasattr(cls, "model_dump_json") and _inspect_model(cls).edits_input
    )


def _merge(default: msgspec.Raw, valid: msgspec.Raw, renamed: Renamed) -> object:
    """Return the values of `valid` under the keys of `default` and those that validation needs."""
    start = bytes(valid)[:1]
    if default == valid or start not in b"[{" or start != bytes(default)[:1]:
        return valid
    ours, theirs = _decode_level(default), _decode_level(valid)
    if len(ours) < len(theirs):  # the first dump has consumed an iterator
        return valid
    if isinstance(ours, list):
        return [_merge(*pair, renamed) for pair in zip(ours, theirs, strict=False)]
    # Both forms have the fields in the same order. Only `default` ends with computed fields.
    merged, added = dict(ours), {}
    for key, valid_key in zip(ours, theirs, strict=False):
        if key != valid_key and (key, valid_key) not in renamed:  # a custom serializer
            return valid
        merged[key] = _merge(ours[key], theirs[valid_key], renamed)
        if renamed.get((key, valid_key)):
            added[valid_key] = merged[key]
    return merged | added


def check_secrets(model: Any, body: bytes) -> None:  # noqa: ANN401
    """Raise MaskedSecretError if `body`, the JSON of `model`, has a mask in place of a secret."""
    cls = model.__class__
    # The search for one byte is much faster, and usually fails.
    has_mask = _MASK[0] in body and _MASK in body and hasattr(cls, "__pydantic_core_schema__")
    if has_mask or _inspect_model(cls).has_custom_mask:
        import json  # noqa: PLC0415  # lazy import

        # `round_trip` omits computed fields, which the consumer computes again.
        values = cls.__pydantic_serializer__.to_python(
            model, round_trip=True, by_alias=False, warnings=False
        )
        written = cls.__pydantic_serializer__.to_json(
            model, round_trip=True, by_alias=False, warnings=False
        )
        _compare_dumps(values, json.loads(written), "", body)


def _compare_dumps(value: object, written: object, path: str, body: bytes) -> None:
    """Compare the Python and JSON dumps of a value, and raise for a mask that is in `body`."""
    if hasattr(value, "get_secret_value"):
        import json  # noqa: PLC0415  # lazy import

        is_masked = written and written in (_MASK.decode(), str(value))
        is_masked = is_masked and written != value.get_secret_value()
        if is_masked and json.dumps(written, ensure_ascii=False).encode() in body:
            raise MaskedSecretError(path, f"the {type(value).__name__} would arrive masked")
    elif isinstance(value, dict) and isinstance(written, dict):
        for (key, item), written_key in zip(value.items(), written, strict=False):
            _compare_dumps(key, written_key, path, body)
            _compare_dumps(item, written.get(key, written[written_key]), f"{path}.{key}", body)
    elif isinstance(value, Collection) and isinstance(written, list):
        for index, (item, written_item) in enumerate(zip(value, written, strict=False)):
            _compare_dumps(item, written_item, f"{path}[{index}]", body)


def mark_unset(value: Any, data: bytes) -> bytes:  # noqa: ANN401
    """Return `data`, the JSON of `value`, with marks for the unset fields of all its models."""
    try:  # A fast path: for most classes, msgspec writes the same JSON as pydantic.
        parts = _encode_prefixed(value).split(_QUOTED_PREFIX)
    except (AttributeError, TypeError, ValueError, RecursionError):
        parts = []
    if len(parts) == 1 or data[0] not in b"[{":
        return data
    if b'"'.join(parts) != data:
        if getattr(value, "__pydantic_root_model__", False):
            return mark_unset(value.root, data)
        level = _decode_level(data)
        for step, child, part in _children(value, level):
            level[step] = msgspec.Raw(mark_unset(child, part))
        if hasattr(value, "__pydantic_fields_set__") and type(level) is dict:
            keys = _prefixed_keys(value.__class__, *value.__pydantic_fields_set__)
            level = {keys.get(key, key): part for key, part in level.items()}
        parts = msgspec.json.encode(level).split(_QUOTED_PREFIX)
    return b'\t "'.join(parts)


def restore_unset(value: object, data: bytes) -> object:
    """Remove the marked fields from `model_fields_set` in the decoded `value`, and return it."""
    if _TAB in data:
        with suppress(ValueError, msgspec.DecodeError, RecursionError):  # the body is not JSON
            _restore(value, _MARKS.sub(_QUOTED_PREFIX, data))
    return value


def without_marks(data: bytes) -> bytes:
    """Return JSON without the marks of unset fields."""
    return _MARKS.sub(b'"', data)


def without_unset_nulls(data: bytes) -> bytes:
    """Return JSON without the unset fields that are null."""
    return _UNSET_NULLS.sub(b"", data)


def _restore(value: Any, data: bytes, *, is_edited: bool = False) -> None:  # noqa: ANN401
    """Apply the marks in `data`. `is_edited` means that an outer class has a validator."""
    is_edited = is_edited or _has_validator(value.__class__)
    while getattr(value, "__pydantic_root_model__", False):
        value = value.root
    if _QUOTED_PREFIX not in data or isinstance(value, set | frozenset):  # a set has no order
        return
    level = _decode_level(data)
    if type(level) is dict and hasattr(value, "__pydantic_fields_set__"):
        marked = [key[len(_PREFIX) :] for key in level if key.startswith(_PREFIX)]
        value.model_fields_set.difference_update(map(names_by_key(value.__class__).get, marked))
    if data.rfind(_BRACE) > 0:
        if type(level) is dict:
            level = {key.removeprefix(_PREFIX): part for key, part in level.items()}
        if is_edited:
            value = _in_stored_order(value, level)
        for _, child, part in _children(value, level):
            _restore(child, part, is_edited=is_edited)


@lru_cache(maxsize=512)
def _has_validator(cls: type) -> bool:
    """Return whether decoding to a class runs code that can reorder the values in its fields."""
    if hasattr(cls, "model_validate_json"):
        return _inspect_model(cls).has_validator
    return hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__")


def _in_stored_order(value: object, level: Any) -> object:  # noqa: ANN401
    """Return the items of a sequence or a mapping in the order of their JSON in `level`."""
    if type(level) is dict and isinstance(value, Mapping):
        by_text = {str(key): item for key, item in value.items()}
        return by_text if by_text.keys() <= level.keys() else value
    if type(level) is not list or len(level) == 1 or not isinstance(value, list | tuple | deque):
        return value
    from embedq.serialization.item_matching import in_stored_order  # noqa: PLC0415  # lazy import

    classes: set[Any] = set(map(type, value))
    names = {key: name for cls in classes for key, name in names_by_key(cls).items()}
    stored = [bytes(part).replace(_QUOTED_PREFIX, b'"') for part in level]
    return in_stored_order(value, stored, names)


def _children(value: Any, level: Any) -> Iterator[tuple[Any, object, bytes]]:  # noqa: ANN401
    """Yield the index or key, the value and the JSON of each child that may contain a model."""
    names: dict[Any, Any] = names_by_key(value.__class__)
    if type(level) is list:
        items = msgspec.structs.astuple(value) if isinstance(value, msgspec.Struct) else value
        is_aligned = isinstance(items, Collection) and len(items) == len(level)
        value, level = dict(enumerate(items if is_aligned else ())), dict(enumerate(level))
    elif hasattr(value, "__pydantic_fields_set__"):
        value = vars(value) | (value.__pydantic_extra__ or {})
    elif isinstance(value, Mapping) and len(value) == len(level):  # JSON keys are always strings
        names = {key: own for key, own in zip(level, value, strict=True) if type(own) is not str}
    get: Any = value.get if isinstance(value, Mapping) else partial(getattr, value)
    for key, raw in level.items():
        if _BRACE in (part := bytes(raw)):
            yield key, get(names.get(key, key), None), part


@lru_cache(maxsize=512)
def names_by_key(cls: Any) -> dict[str, str]:  # noqa: ANN401
    """Return the field names of a class by JSON key. The keys that validation reads come last."""
    if issubclass(cls, msgspec.Struct):
        return dict(zip(cls.__struct_encode_fields__, cls.__struct_fields__, strict=True))
    fields = getattr(cls, "model_fields", None) or getattr(cls, "__pydantic_fields__", {})
    names = {field.serialization_alias or name: name for name, field in fields.items()}
    names |= {name: name for name in fields}
    for name, field in fields.items():
        keys = getattr(field.validation_alias, "choices", [field.validation_alias])
        names |= {key: name for key in keys if isinstance(key, str)}
    return names


@lru_cache(maxsize=1024)
def _prefixed_keys(cls: type, *fields_set: str) -> dict[str, str]:
    """Return the prefixed form of each key that an unset field can have."""
    return {k: _PREFIX + k for k, name in names_by_key(cls).items() if name not in fields_set}


@lru_cache(maxsize=1024)
def _prefixed_struct(cls: Any, *fields_set: str) -> Any:  # noqa: ANN401
    """Return a struct class with the fields of a model, or None if it can have others."""
    if cls.model_config.get("extra") == "allow":
        return None
    return msgspec.defstruct("Fields", cls.model_fields, rename=_prefixed_keys(cls, *fields_set))


def _as_struct(obj: Any) -> object:  # noqa: ANN401
    return _prefixed_struct(obj.__class__, *obj.__pydantic_fields_set__)(*obj.__dict__.values())


_encode_prefixed: Final = msgspec.json.Encoder(enc_hook=_as_struct).encode


class _Loss(Enum):
    """Why validation does not restore a field from a dump."""

    KEY = auto()  # it ignores the key, and uses the field's default
    JSON = auto()  # an optional `Json` value is not written as text
    OTHER = auto()  # such as a missing or forbidden key, which affects every instance


class _ModelInfo(NamedTuple):
    #: The first of `DUMP_OPTIONS` with which validation restores every instance.
    options: dict[str, bool]
    has_custom_mask: bool = False
    #: The classes in the model and their fields that the default options may not restore.
    lost: tuple[tuple[type, str, _Loss], ...] = ()
    #: None unless the default form can be merged with that of `options`.
    renamed: Renamed | None = None
    #: Whether a validator can rename or remove keys, which the schema does not show.
    edits_input: bool = False
    #: Whether validation can also accept the names of aliased fields.
    by_name: bool = False
    #: Whether the serializer's `to_json()`, which is faster, equals `model_dump_json()`.
    is_direct: bool = False
    may_have_defaults: bool = True
    has_validator: bool = False


@lru_cache(maxsize=512)
def _inspect_model(cls: Any) -> _ModelInfo:  # noqa: ANN401
    if not hasattr(cls, "__pydantic_core_schema__"):
        return _ModelInfo({})
    schema = dict(cls.__pydantic_core_schema__)
    definitions = {each["ref"]: each for each in schema.pop("definitions", ())}
    by_name = "by_name" in inspect.signature(cls.model_validate_json).parameters
    nodes = list(_walk(schema, {"by_name": by_name, "cls": cls}, definitions))
    usable = (each for each in DUMP_OPTIONS if not any(_lost(*node, each) for node in nodes))
    functions = (getattr(node.get("function"), "__qualname__", "") for node, _ in nodes)
    options = next(usable, {})
    lost = tuple(
        (config["cls"], *each)
        for node, config in nodes
        for each in _lost(node, config, {}).items()
    )
    can_merge = options and all(loss is not _Loss.OTHER for *_, loss in lost)
    return _ModelInfo(
        options,
        any(name.startswith(_SECRET_SERIALIZERS) for name in functions),
        lost,
        _renamed(nodes, options) if can_merge else None,
        any(_edits_input(node) for node, _ in nodes),
        by_name,
        by_name and sum("model_dump_json" in vars(base) for base in cls.__mro__) == 1,
        any(node["type"] in {"default", "any"} for node, _ in nodes),
        any(_runs_code(node) for node, _ in nodes),
    )


def _renamed(nodes: list[tuple[Schema, Schema]], options: Mapping[str, bool]) -> Renamed | None:
    """Return the keys that `options` change, or None if two classes disagree about one."""
    renamed: dict[tuple[str, str], bool] = {}
    for node, config in nodes:
        if node["type"] in _RECORDS:
            lost, valid = _lost(node, config, {}), _output_keys(node, config, options)
            for name, key in _output_keys(node, config, {}).items():
                is_needed = lost.get(name) is _Loss.KEY
                if renamed.setdefault((key, valid[name]), is_needed) != is_needed:
                    return None
    return renamed


def _runs_code(node: Schema) -> bool:
    is_function = node["type"].startswith("function-")
    return bool(is_function or node.get("post_init") or node.get("custom_init"))


def _edits_input(node: Schema) -> bool:
    is_validator = node["type"] in {"function-before", "function-wrap"}
    return is_validator and node.get("schema", {}).get("type") in {"model", "dataclass", *_RECORDS}


def _validator_restores(model: Any, info: _ModelInfo) -> bool:  # noqa: ANN401
    """Return whether a model validator restores from `model_dump_json()` what would be lost."""
    if info.edits_input:
        with suppress(Exception):  # comparisons and validators are application code
            options = {"by_name": True} if info.by_name else {}
            copy = model.model_validate_json(model.model_dump_json(), **options)
            return bool(copy == model) and _has_read_all(copy, info)
    return False


def _has_read_all(value: object, info: _ModelInfo) -> bool:
    """Return False if a validated value is only equal because a lost field has its default."""
    for cls, name, loss in info.lost:
        if isinstance(value, cls) and (
            (loss is _Loss.KEY and name not in getattr(value, "model_fields_set", ()))
            or (loss is _Loss.JSON and getattr(value, name) is None)
        ):
            return False
    parts = value if isinstance(value, AbstractSet | deque) else (children(value) or {}).values()
    return all(_has_read_all(part, info) for part in parts)


def _walk(
    node: object, config: Schema, definitions: dict[str, Schema]
) -> Iterator[tuple[Schema, Schema]]:
    """Yield each schema in `node` with its configuration. Visited definitions are removed."""
    if isinstance(node, dict) and isinstance(node.get("type"), str):
        # A custom `__init__` starts a new validation, without the consumer's `by_name=True`.
        by_name = config["by_name"] and not node.get("custom_init")
        cls = node["cls"] if node["type"] in {"model", "dataclass"} else config["cls"]
        cls = dict if node["type"] == "typed-dict" else cls
        config = {**node.get("config", config), "by_name": by_name, "cls": cls}
        yield node, config
        parts = [value for key, value in node.items() if key not in _DATA_KEYS]
        parts.append(definitions.pop(node.get("schema_ref", ""), None))
    elif isinstance(node, dict):
        parts = list(node.values())
    else:
        parts = list(node) if isinstance(node, list | tuple) else []
    for part in parts:
        yield from _walk(part, config, definitions)


def _lost(node: Schema, config: Schema, options: Mapping[str, bool]) -> dict[str, _Loss]:
    """Return the fields that one schema node writes with `options` and validation does not read.

    The name is empty if no particular field is affected.
    """
    if node["type"] not in _RECORDS:
        return _lost_without_field(node, options)
    ignores_extra = config.get("extra_fields_behavior", "ignore") == "ignore"
    lost: dict[str, _Loss] = {}
    if node.get("computed_fields") and not ignores_extra and "round_trip" not in options:
        lost[""] = _Loss.OTHER
    fields = _fields(node)
    keys = _output_keys(node, config, options)
    for name, key in keys.items():
        field = fields[name]
        found = [each for each in _input_keys(name, field, config) if each in keys.values()]
        if found[:1] == [key]:
            if "round_trip" not in options and _has_json(field):
                lost[name] = _json_loss(field)
        elif found or not ignores_extra or not _has_fixed_default(field["schema"]):
            lost[name] = _Loss.OTHER
        elif not _is_constant(field["schema"]):
            lost[name] = _Loss.KEY
    return lost


def _lost_without_field(node: Schema, options: Mapping[str, bool]) -> dict[str, _Loss]:
    # No field describes the schema of a root model, or a definition such as a type alias.
    is_definition = "ref" in node and node["type"] != "model"
    if not node.get("root_model") and not is_definition:
        return {}
    if "round_trip" not in options and _has_json(node):
        return {"": _Loss.OTHER}
    return {}


def _json_loss(field: Schema) -> _Loss:
    if _is_optional(field["schema"]):
        return _Loss.JSON
    return _Loss.OTHER


def _fields(node: Schema) -> Mapping[str, Schema]:
    fields = node["fields"]
    return {each["name"]: each for each in fields} if isinstance(fields, list) else fields


def _output_keys(node: Schema, config: Schema, options: Mapping[str, bool]) -> dict[str, str]:
    """Return the key under which each field of a record is written, by field name."""
    by_alias = options.get("by_alias", config.get("serialize_by_alias"))
    return {
        name: field.get("serialization_alias", name) if by_alias else name
        for name, field in _fields(node).items()
        if not field.get("serialization_exclude")
    }


def _has_json(node: object) -> bool:
    """Return whether a field's schema includes `Json`, which only `round_trip` writes as text."""
    if not isinstance(node, dict):
        return isinstance(node, list | tuple) and any(map(_has_json, node))
    if node.get("type") in _RECORDS:
        return False
    parts = [value for key, value in node.items() if key not in _DATA_KEYS]
    return node.get("type") == "json" or _has_json(parts)


def _has_fixed_default(schema: Schema) -> bool:
    return "default" in schema or schema.get("default_factory") in (list, dict, set, tuple)


def _is_optional(schema: Schema) -> bool:
    if schema["type"] == "default":
        return schema.get("default", ...) is None or _is_optional(schema["schema"])
    return bool(schema["type"] == "nullable")


def _is_constant(schema: Schema) -> bool:
    """Return whether a field is a `Literal` whose only value is its default."""
    inner = schema["schema"]
    return bool(inner["type"] == "literal" and inner["expected"] == [schema.get("default")])


def _input_keys(name: str, field: Schema, config: Schema) -> list[str]:
    """Return the keys in which validation looks for a field, in order."""
    alias = field.get("validation_alias")
    if alias is None or not config.get("validate_by_alias", True):
        return [name]
    if isinstance(alias, str):
        alias = [alias]
    paths = alias if isinstance(alias[0], list) else [alias]
    keys = [path[0] for path in paths if len(path) == 1]
    by_name = any(map(config.get, ("by_name", "validate_by_name", "populate_by_name")))
    return [*keys, name] if by_name else keys
