"""Build the Spark data source options that locate a queue.

Spark runs readers and writers in other processes, so every option must be a string.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from typing import Any, Final

from embedq.errors import InvalidOption, invalid_value
from embedq.ipc.address import check_key_location
from embedq.node.backend import BackendHolder
from embedq.support.imports import imported_module

_OPTION_NAME: Final = re.compile("[A-Za-z][A-Za-z0-9.]*")
_EXPECTED: Final = "a string, number, boolean, path or JSON-compatible mapping"


def build_spark_options(
    holder: BackendHolder, queue: str, overrides: Mapping[str, object]
) -> dict[str, str]:
    """Implement `Queue.spark_options`."""
    from embedq.ipc.spark_credentials import hide_passwords  # noqa: PLC0415  # lazy import

    converted = {name: _to_string(name, value) for name, value in overrides.items()}
    settings = holder.pinned_settings
    if settings.location.is_memory:
        raise InvalidOption(
            f"Spark cannot access queue {queue!r} because its broker is in memory",
            hint="create the Broker with a file path or a PostgreSQL URL",
            argument="path",
        )
    holder.open_queue(queue)
    holder.node.wait_until_served()
    holder.keep_open()  # Spark needs a host, but cannot start one.
    options: dict[str, str | None] = {"endpoint": settings.path, "queue": queue}
    if settings.location.is_remote:
        options["keys"] = settings.keys
    elif settings.location.is_file:
        options["path"] = settings.path
    if "," in queue or queue != queue.strip():
        options["subscribePattern"] = re.escape(queue)  # `subscribe` is a comma-separated list
    else:
        options["subscribe"] = queue
    if imported_module("pyspark.sql") is not None:
        # In an unactivated virtual environment, Spark's workers would not find embedq.
        from embedq.spark.sessions import register_if_undiscoverable  # noqa: PLC0415  # optional

        register_if_undiscoverable()
    merged = {name: value for name, value in (options | converted).items() if value is not None}
    return hide_passwords(merged)


def _to_string(name: str, value: object) -> str | None:
    if _OPTION_NAME.fullmatch(name) is None:
        raise InvalidOption(
            f"invalid Spark option name {name!r}",
            hint="option names are camelCase, such as maxHold",
            argument=name,
        )
    if name.lower() == "keys":
        check_key_location(value)
    kind: Any = type(value)
    if value is None or kind is str:
        return value  # type: ignore[return-value]
    if kind is bool:
        return str(value).lower()
    if kind is int or kind is float:
        return str(value)
    if isinstance(value, os.PathLike):
        return os.path.abspath(os.fsdecode(value))  # noqa: PTH100
    if isinstance(value, Mapping):
        try:
            return json.dumps(dict(value))
        except (TypeError, ValueError) as error:
            raise invalid_value(name, value, _EXPECTED) from error
    raise invalid_value(name, value, _EXPECTED)
