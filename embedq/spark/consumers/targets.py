"""Decide whether a write is safe to cancel, and with which other writes it must take turns.

A write is safe only if it is known to leave the old rows after a cancellation. An unknown data
source, an unknown target and a failed lookup all mean that it must finish.
"""

# ruff: noqa: ANN401, PLC0415, SLF001

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from embedq.spark.consumers.sql_text import Name, quote_name
from embedq.spark.consumers.writes import OVERWRITE_MODE, Mode, Write
from embedq.spark.sessions import is_connect

#: The formats whose tasks write to the folder's `_temporary`, from which the driver commits.
_FILE_FORMATS: Final = frozenset({"avro", "csv", "json", "orc", "parquet", "text", "xml"})
#: The formats that commit a whole write at once, and support concurrent writers.
_ATOMIC_FORMATS: Final = frozenset({"delta", "iceberg", "noop"})
_COMMIT_ALGORITHM: Final = "mapreduce.fileoutputcommitter.algorithm.version"
_URI: Final = re.compile(r"(?:([a-zA-Z][\w+.-]+):(//[^/]*)?)?(.*)", re.DOTALL)
_LOCAL: Final = "file:"


@dataclass(frozen=True, slots=True)
class _Table:
    """What the catalog knows about an existing table."""

    format: str = ""
    location: str = ""
    is_partitioned: bool = False
    #: Whether it has its own `partitionOverwriteMode`.
    has_overwrite_mode: bool = False


class TargetCheck:
    """Examines the targets of one write, and adds their turns to `turns`.

    `take_turn` waits for a key. If `interrupts_driver`, a cancellation would also interrupt the
    thread that moves the new files into place.
    """

    def __init__(
        self,
        session: Any,
        turns: ExitStack,
        take_turn: Callable[[str], AbstractContextManager[object]],
        *,
        interrupts_driver: bool,
    ) -> None:
        self._session, self._turns, self._take_turn = session, turns, take_turn
        self._interrupts_driver = interrupts_driver

    def prepare(self, write: Write, tables: Mapping[str, Name]) -> bool:
        """Wait for the turn of a write, and return whether it is safe to cancel.

        `tables` has the tables of the write by a key that is equal for all their spellings.
        """
        results, folders = [], []
        # Every write takes its turns in the same order, so that two cannot deadlock.
        for key, name in sorted(tables.items()):
            with ExitStack() as turn:
                turn.enter_context(self._take_turn(key))
                is_safe, folder = self._check_table(write, name)
                if folder is not None:
                    self._turns.enter_context(turn.pop_all())
                    folders.append(folder)
            results.append(is_safe)
        uses_path = bool(write.path) and not _is_atomic(write)
        if uses_path and (write.tables or not self._is_dynamic(write)):
            folders.append(write.path)
        for folder in sorted({self._qualified(each) for each in folders if each}):
            self._turns.enter_context(self._take_turn(folder))
        if not write.tables:
            return _is_atomic(write) or (uses_path and self._is_safe_in_folder(write))
        if uses_path:  # a new external table replaces the files of its folder
            results.append(self._is_empty(write.path))
        return all(results)

    def _check_table(self, write: Write, name: Name) -> tuple[bool, str | None]:
        """Return whether the write is safe, and the folder ("" if unknown) that it needs alone."""
        try:
            table = self._describe(name)
        except Exception:  # noqa: BLE001 - the write reports its own errors
            return False, ""
        if table is None:
            return _is_safe_as_new_table(write), ""
        if table.format in _ATOMIC_FORMATS and write.mode is not Mode.RECREATE:
            return True, None
        if not table.location:
            return False, None
        if write.mode is Mode.RECREATE:
            return False, table.location
        write = replace(
            write,
            format=table.format,
            path=table.location,
            is_partitioned=table.is_partitioned and not table.has_overwrite_mode,
        )
        return self._is_safe_in_folder(write), None if self._is_dynamic(write) else table.location

    def _describe(self, name: Name) -> _Table | None:
        """Return None if a table is missing. This starts no Spark job."""
        from pyspark.errors import AnalysisException

        statement, session = f"DESCRIBE TABLE EXTENDED {quote_name(name)}", self._session
        try:
            if is_connect(session):
                rows = session.sql(statement).collect()
            else:  # the application's tests may have replaced `sql` with a mock
                from pyspark.sql import DataFrame

                rows = DataFrame(session._jsparkSession.sql(statement), session).collect()
        except AnalysisException as error:
            if "TABLE_OR_VIEW_NOT_FOUND" in str(error):
                return None
            raise
        labels = [row[0] for row in rows]
        if "# Detailed Table Information" not in labels:
            return _Table()
        start = labels.index("# Detailed Table Information")  # the columns precede it
        details = {row[0]: row[1] for row in rows[start:]}
        return _Table(
            details.get("Provider", "").lower(),
            details.get("Location", ""),
            "# Partition Information" in labels,
            "partitionoverwritemode" in details.get("Storage Properties", "").lower(),
        )

    def _is_dynamic(self, write: Write) -> bool:
        """Return whether a write is a dynamic overwrite, which has its own staging folder."""
        if write.mode is Mode.OVERWRITE and write.is_partitioned and write.format in _FILE_FORMATS:
            with suppress(Exception):
                mode = write.overwrite_mode or self._session.conf.get(OVERWRITE_MODE)
                return bool(mode.lower() == "dynamic")
        return False

    def _is_safe_in_folder(self, write: Write) -> bool:
        if self._interrupts_driver or write.format not in _FILE_FORMATS:
            return False
        if self._is_dynamic(write):
            return True
        with suppress(Exception):
            configuration = self._session._jsparkSession.sessionState().newHadoopConf()
            if configuration.get(_COMMIT_ALGORITHM, "1") == "1":  # with 2, each task commits
                return write.mode is Mode.APPEND or self._is_empty(write.path)
        return False

    def _is_empty(self, path: str) -> bool:
        """Return whether a folder on this machine is missing or empty."""
        folder = self._qualified(path)
        if self._interrupts_driver or not folder.startswith(_LOCAL):
            return False
        try:
            return not any(Path(folder.removeprefix(_LOCAL)).iterdir())
        except OSError as error:
            return isinstance(error, FileNotFoundError)

    def _qualified(self, path: str) -> str:
        """Return one text for all spellings of a folder.

        It opens no Hadoop file system, which would be cached without the writer's credentials.
        """
        scheme, authority, rest = _split(path)
        if is_connect(self._session):
            scheme = scheme or "file"
        else:
            with suppress(Exception):  # the JVM has died, which the write reports
                if not scheme:
                    configuration = self._session._jsparkSession.sessionState().newHadoopConf()
                    scheme, authority, _ = _split(configuration.get("fs.defaultFS"))
                if scheme == "file":  # the JVM keeps the working directory of its start
                    directory = self._session._jvm.java.lang.System.getProperty("user.dir")
                    return _LOCAL + os.path.realpath(Path(directory, rest))
        if scheme == "file" and posixpath.isabs(rest):
            return _LOCAL + os.path.realpath(rest)
        return f"{scheme}:{authority}{posixpath.normpath(rest)}".removeprefix(_LOCAL)


def _split(uri: str) -> tuple[str, str, str]:
    match = _URI.fullmatch(uri)
    assert match is not None  # noqa: S101 - each part is optional
    scheme, authority, rest = match.groups("")
    return scheme.lower(), authority, rest


def _is_safe_as_new_table(write: Write) -> bool:
    if write.format:  # a table of another format, such as JDBC, can refer to existing rows
        return write.format in _FILE_FORMATS | _ATOMIC_FORMATS
    return write.mode is Mode.APPEND


def _is_atomic(write: Write) -> bool:
    if write.format == "embedq":
        return write.commit_mode != "direct"
    return write.format in _ATOMIC_FORMATS
