"""Find the checkpoint of a stream's query before the query starts.

Spark does not lock a checkpoint, and a query uses it as soon as it has started. The methods that
start a query are therefore wrapped. Outside a stream's function, they behave as before.
"""

# ruff: noqa: ANN401, SLF001

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, cast

from embedq.errors import InvalidOption, invalid_value
from embedq.spark.consumers.scope import Scope, current_scope
from embedq.spark.consumers.wrapping import wrap
from embedq.support.imports import imported_module

if TYPE_CHECKING:
    from pyspark.sql import SparkSession
    from pyspark.sql.streaming.query import StreamingQuery

_WRITER_MODULES: Final = (
    "pyspark.sql.streaming.readwriter",
    "pyspark.sql.connect.streaming.readwriter",
)
#: The parameters of `start` and `toTable` have `queryName` at the same position.
_NAME_POSITION: Final = 4
#: Spark evaluates a projection of `VALUES` on the driver.
_SERVER_DIRECTORY: Final = (
    "SELECT reflect('java.lang.System', 'getProperty', 'user.dir') FROM VALUES (1)"
)
#: While a stream's function runs: its `claim`, and the queries that it has started. The key is the
#: scope of the run, which the function's threads share.
_calls: dict[Scope | None, tuple[Callable[[str], None], list[Any]]] = {}


def start_query(
    function: Callable[[SparkSession], Any], session: SparkSession, claim: Callable[[str], None]
) -> StreamingQuery:
    """Call a stream's function, and return its query.

    Before the query starts, `claim` receives a digest of its checkpoint location, and can block or
    raise. The location itself can contain a password.

    Raises:
        InvalidOption: A restart would not continue what the function starts.
    """
    for module in filter(None, map(imported_module, _WRITER_MODULES)):
        wrap(module.DataStreamWriter, "start", _start)
        wrap(module.DataStreamWriter, "toTable", _start)
    scope = current_scope()
    _calls[scope] = (claim, [])
    try:
        query = function(session)
    finally:
        del _calls[scope]
    if not hasattr(query, "awaitTermination"):
        hint = "return the result of write_stream() or start(), without waiting for its end"
        raise invalid_value("the result of a stream", query, "a StreamingQuery", hint)
    return cast("StreamingQuery", query)


def _start(original: Callable[..., Any], writer: Any, /, *args: Any, **named: Any) -> Any:
    if not _calls or (call := _calls.get(current_scope())) is None:
        return original(writer, *args, **named)
    claim, queries = call
    if any(each.isActive for each in queries):
        raise InvalidOption(
            "a stream must start one query, but it has tried to start a second one",
            hint="declare a stream for each query",
        )
    options = {key.lower(): value for key, value in named.items()}
    if len(args) > _NAME_POSITION:
        options["queryname"] = args[_NAME_POSITION]
    claim(sha256(_location(writer, options).encode()).hexdigest())
    queries.append(original(writer, *args, **named))
    return queries[-1]


def _location(writer: Any, arguments: dict[str, Any]) -> str:
    """Return the checkpoint location that Spark will use, in the same form for each spelling."""
    is_connect = hasattr(writer, "_write_proto")
    session = writer._session if is_connect else writer._spark
    options = _connect_options(writer) if is_connect else _classic_options(writer)
    options |= {key: value for key, value in arguments.items() if value is not None}
    if not (location := options.get("checkpointlocation")):
        root = session.conf.get("spark.sql.streaming.checkpointLocation", None)
        if not (root and options.get("queryname")):
            raise InvalidOption(
                "the query of a stream needs a checkpoint that a restart can find, but it has "
                "no checkpoint location",
                hint='add .option("checkpointLocation", PATH) with a fixed path',
            )
        location = posixpath.join(root, str(options["queryname"]))
    return (_resolve_connect if is_connect else _resolve_classic)(session, str(location))


def _resolve_classic(session: Any, location: str) -> str:
    path = session._jvm.org.apache.hadoop.fs.Path(location)
    settings = session._jsparkSession.sessionState().newHadoopConf()
    uri = path.getFileSystem(settings).makeQualified(path).toUri()
    return str(os.path.realpath(uri.getPath()) if uri.getScheme() == "file" else uri.toString())


def _resolve_connect(session: Any, location: str) -> str:
    """Resolve a location without Hadoop. Only a server on this machine has its symbolic links."""
    path = posixpath.normpath(re.sub("^file:(//[^/]*)?", "", location))
    if re.match(r"[^/]+:", path):  # a URL of another file system
        return path
    if not posixpath.isabs(path):
        with suppress(Exception):  # a server can forbid the function
            path = posixpath.join(session.sql(_SERVER_DIRECTORY).first()[0], path)
    return os.path.realpath(path) if posixpath.isabs(path) else path


def _connect_options(writer: Any) -> dict[str, Any]:
    command = writer._write_proto
    options = {key.lower(): value for key, value in command.options.items()}
    return options | ({"queryname": command.query_name} if command.query_name else {})


def _classic_options(writer: Any) -> dict[str, Any]:
    field = writer._jwrite.getClass().getDeclaredField("extraOptions")
    field.setAccessible(True)
    options = field.get(writer._jwrite)
    keys = ("checkpointlocation", "queryname")
    return {key: options.apply(key) for key in keys if options.contains(key)}
