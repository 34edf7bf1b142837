"""Serialize pydantic models without running their validators.

The dump options are derived from a model's core schema, so that its fields are written under the
keys and in the form that validation expects.
"""

import inspect
from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

from embedq.support.roundtrip import MaskedSecretError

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

Schema = Mapping[str, Any]


def dump_model(model: Any) -> bytes:  # noqa: ANN401
    """Return a model as JSON. Raises MaskedSecretError if a secret was written as its mask."""
    options, _ = _inspect_model(model.__class__)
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
    _, has_custom_mask = _inspect_model(cls)
    # The search for one byte is much faster, and usually fails.
    has_mask = b"*" in body and _MASK in body and hasattr(cls, "__pydantic_core_schema__")
    if has_custom_mask or has_mask:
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


@lru_cache(maxsize=512)
def _inspect_model(cls: Any) -> tuple[dict[str, bool], bool]:  # noqa: ANN401
    """Return the dump options of a model class, and whether it has a `Secret[T]` field."""
    if not hasattr(cls, "__pydantic_core_schema__"):
        return {}, False
    schema = dict(cls.__pydantic_core_schema__)
    definitions = {each["ref"]: each for each in schema.pop("definitions", ())}
    by_name = "by_name" in inspect.signature(cls.model_validate_json).parameters
    nodes = list(_walk(schema, {"by_name": by_name}, definitions))
    usable = (each for each in DUMP_OPTIONS if all(_validates(*node, each) for node in nodes))
    functions = (getattr(node.get("function"), "__qualname__", "") for node, _ in nodes)
    return next(usable, {}), any(name.startswith(_SECRET_SERIALIZERS) for name in functions)


def _walk(
    node: object, config: Schema, definitions: dict[str, Schema]
) -> Iterator[tuple[Schema, Schema]]:
    """Yield each schema in `node` with its configuration. Visited definitions are removed."""
    if isinstance(node, dict) and isinstance(node.get("type"), str):
        # A custom `__init__` starts a new validation, without the consumer's `by_name=True`.
        by_name = config["by_name"] and not node.get("custom_init")
        config = {**node.get("config", config), "by_name": by_name}
        yield node, config
        parts = [value for key, value in node.items() if key not in _DATA_KEYS]
        parts.append(definitions.pop(node.get("schema_ref", ""), None))
    elif isinstance(node, dict):
        parts = list(node.values())
    else:
        parts = list(node) if isinstance(node, list | tuple) else []
    for part in parts:
        yield from _walk(part, config, definitions)


def _validates(node: Schema, config: Schema, options: Mapping[str, bool]) -> bool:
    """Return whether validation restores what one schema node writes with `options`."""
    if node["type"] == "json":
        return "round_trip" in options
    if node["type"] not in _RECORDS:
        return True
    ignores_extra = config.get("extra_fields_behavior", "ignore") == "ignore"
    if node.get("computed_fields") and not ignores_extra and "round_trip" not in options:
        return False
    fields = node["fields"]
    if isinstance(fields, list):
        fields = {field["name"]: field for field in fields}
    by_alias = options.get("by_alias", config.get("serialize_by_alias"))
    written = {
        (field.get("serialization_alias", name) if by_alias else name): name
        for name, field in fields.items()
        if not field.get("serialization_exclude")
    }
    return all(
        [each for each in _input_keys(name, fields[name], config) if each in written][:1] == [key]
        for key, name in written.items()
    )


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
