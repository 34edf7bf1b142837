"""Serialize pydantic models, usually without running their validators.

A model is written as `model_dump_json()` writes it, unless validation would then lose a value. In
that case, its core schema gives the options for the keys and the form that validation expects.
"""

import inspect
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Set as AbstractSet
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple

from embedq.support.roundtrip import MaskedSecretError, children

#: Arguments for `model_dump_json`, in order of preference.
DUMP_OPTIONS: Final[tuple[dict[str, bool], ...]] = (
    {},
    {"round_trip": True, "by_alias": False},
    {"round_trip": True, "by_alias": True},
)
_MASK: Final = b"**********"
#: The serializer of `Secret[T]`. In older pydantic versions it is a local function of this method.
_SECRET_SERIALIZERS: Final = ("_serialize_secret", "Secret.__get_pydantic_core_schema__.")
_RECORDS: Final = ("model-fields", "dataclass-args", "typed-dict")
#: Schema entries that can hold application data.
_DATA_KEYS: Final = ("default", "metadata", "config", "expected", "custom_error_context")
_UNKNOWN: Final = object()

Schema = Mapping[str, Any]


def dump_model(model: Any) -> bytes:  # noqa: ANN401
    """Return a model as JSON. Raises MaskedSecretError if a secret was written as its mask."""
    info = _inspect_model(model.__class__)
    options = {} if info.options and _default_dump_validates(model, info) else info.options
    try:
        body: bytes = model.model_dump_json(**options).encode()
    except (TypeError, KeyError):  # Python 3.11 raises either for a repeated keyword argument.
        # The model can override the method and set these options itself.
        if not options:
            raise
        body = model.model_dump_json().encode()
    check_secrets(model, body)
    return body


def check_secrets(model: Any, body: bytes) -> None:  # noqa: ANN401
    """Raise MaskedSecretError if `body`, the JSON of `model`, has a mask in place of a secret."""
    cls = model.__class__
    # The search for one byte is much faster, and usually fails.
    has_mask = b"*" in body and _MASK in body and hasattr(cls, "__pydantic_core_schema__")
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


class _ModelInfo(NamedTuple):
    #: The first of `DUMP_OPTIONS` with which validation restores every instance.
    options: dict[str, bool]
    has_custom_mask: bool = False
    #: For each class in the model, the fields that the default options do not restore, with the
    #: value that they arrive with instead.
    lost: tuple[tuple[type, str, object], ...] = ()
    #: Whether a validator can rename or remove keys, which the schema does not show.
    edits_input: bool = False
    #: Whether validation can also accept the names of aliased fields.
    by_name: bool = False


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
    return _ModelInfo(
        next(usable, {}),
        any(name.startswith(_SECRET_SERIALIZERS) for name in functions),
        tuple(
            (config["cls"], *each)
            for node, config in nodes
            for each in _lost(node, config, {}).items()
        ),
        any(_edits_input(node) for node, _ in nodes),
        by_name,
    )


def _edits_input(node: Schema) -> bool:
    is_validator = node["type"] in {"function-before", "function-wrap"}
    return is_validator and node.get("schema", {}).get("type") in {"model", "dataclass", *_RECORDS}


def _default_dump_validates(model: Any, info: _ModelInfo) -> bool:  # noqa: ANN401
    """Return whether validation restores this instance from `model_dump_json()`."""
    with suppress(Exception):  # comparisons and validators are application code
        if _loses_nothing(model, info):
            return True
        if info.edits_input:
            options = {"by_name": True} if info.by_name else {}
            return bool(model.model_validate_json(model.model_dump_json(), **options) == model)
    return False


def _loses_nothing(value: object, info: _ModelInfo) -> bool:
    for cls, name, arrives_as in info.lost:
        if isinstance(value, cls) and (
            arrives_as is _UNKNOWN or getattr(value, name) != arrives_as
        ):
            return False
    parts = value if isinstance(value, AbstractSet | deque) else (children(value) or {}).values()
    return all(_loses_nothing(part, info) for part in parts)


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


def _lost(node: Schema, config: Schema, options: Mapping[str, bool]) -> dict[str, object]:
    """Return the fields that one schema node writes with `options` and validation does not read.

    Each has the value that it arrives with. The name is empty if no particular field is affected.
    """
    if node["type"] not in _RECORDS:
        # No field describes the schema of a root model, or a definition such as a type alias.
        is_fieldless = node.get("root_model") or ("ref" in node and node["type"] != "model")
        loses_json = is_fieldless and "round_trip" not in options and _has_json(node)
        return {"": _UNKNOWN} if loses_json else {}
    ignores_extra = config.get("extra_fields_behavior", "ignore") == "ignore"
    if node.get("computed_fields") and not ignores_extra and "round_trip" not in options:
        return {"": _UNKNOWN}
    fields = node["fields"]
    if isinstance(fields, list):
        fields = {field["name"]: field for field in fields}
    by_alias = options.get("by_alias", config.get("serialize_by_alias"))
    written = {
        (field.get("serialization_alias", name) if by_alias else name): name
        for name, field in fields.items()
        if not field.get("serialization_exclude")
    }
    lost: dict[str, object] = {}
    for key, name in written.items():
        found = [each for each in _input_keys(name, fields[name], config) if each in written]
        if found[:1] != [key]:
            lost[name] = _default(fields[name]) if ignores_extra and not found else _UNKNOWN
        elif "round_trip" not in options and _has_json(fields[name]):
            lost[name] = None
    return lost


def _has_json(node: object) -> bool:
    """Return whether a field's schema includes `Json`, which only `round_trip` writes as text."""
    if not isinstance(node, dict):
        return isinstance(node, list | tuple) and any(map(_has_json, node))
    if node.get("type") in _RECORDS:
        return False
    parts = [value for key, value in node.items() if key not in _DATA_KEYS]
    return node.get("type") == "json" or _has_json(parts)


def _default(field: Schema) -> object:
    schema = field["schema"]
    if (factory := schema.get("default_factory")) in (list, dict, set, tuple):
        return factory()
    return schema.get("default", _UNKNOWN)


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
