"""The directories of archives and reports, addressed by a local path or by a URI.

Spark reads and writes the Parquet files of every directory by its qualified URI, so `fs.defaultFS`
never applies. Listings and small JSON records use the means that the session has:

- `LocalDirectory`: Python's file functions, for a local path.
- `HadoopDirectory`: the Hadoop `FileSystem` of the driver.
- `ConnectDirectory`: DataFrames, because Spark Connect has no file system API. Spark writes a
  record as a directory with one text file, so all three classes read both forms.

No operation renames a directory. A record is never partly visible, but it can be absent while it
is replaced. As in Spark, names that start with `_` or `.` are hidden.
"""

from __future__ import annotations

import errno
import json
import os
import posixpath
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, cast
from urllib.parse import unquote

from embedq.errors import InvalidOption, StorageError
from embedq.platform.files import sync_file, sync_folder
from embedq.platform.retry import remove_file, remove_tree, replace_file
from embedq.spark.sessions import is_connect

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession
    from pyspark.sql.types import StructType

T = TypeVar("T")

#: A scheme has at least two characters, unlike a drive letter.
_URI: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):(?://([^/]*)|(?=/))(.*)", re.DOTALL)
_GLOB_CHARACTER: Final = re.compile(r"[\\*?\[\]{}]")
_HIDDEN: Final = ("_", ".")
#: The errors of file systems that cannot sync a file, such as some FUSE mounts.
_SYNC_UNSUPPORTED: Final = (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EBADF)
_MAX_CAUSE_CHARS: Final = 300


def is_uri(location: object) -> bool:
    """Return whether a location is a URI. An existing directory such as `old:/` is a path."""
    match = _URI.fullmatch(location) if isinstance(location, str) else None
    return match is not None and (match[2] is not None or not Path(f"{match[1]}:").is_dir())


def local_path(location: str | os.PathLike[str]) -> Path | None:
    """Return the absolute path of a plain path or a `file:` URI, or None for any other URI."""
    if not is_uri(location):
        return Path(location).resolve()
    scheme, authority, path = _split(str(location))
    return Path(path).resolve() if scheme == "file" and not authority else None


def open_directory(
    spark: SparkSession | None, location: str | os.PathLike[str], argument: str
) -> Directory:
    """Return a directory, which need not exist. Raises InvalidOption, which names `argument`.

    Through Spark Connect, a `file:` URI refers to the disk of the server.
    """
    path = local_path(location)
    if path is not None and not (is_uri(location) and spark is not None and is_connect(spark)):
        return LocalDirectory(cast("SparkSession", spark), f"file://{path}")
    if spark is None:
        raise InvalidOption(
            f"{str(location)!r} is a URI, which only Spark can access",
            hint="pass a session as spark=, or a local path",
            argument=argument,
        )
    kind = ConnectDirectory if is_connect(spark) else HadoopDirectory
    directory = kind(spark, str(location))
    try:
        directory.exists()
    except Exception as error:
        raise InvalidOption(
            f"Spark cannot access {str(location)!r}: {first_line(error)}",
            hint="correct the URI, or give Spark the connector and the settings of this file "
            "system; for example, s3a:// requires spark.jars.packages="
            "org.apache.hadoop:hadoop-aws:VERSION, where VERSION is Spark's Hadoop version",
            argument=argument,
        ) from error
    return directory


def first_line(error: Exception) -> str:
    """Summarize an error of Spark or of a file system."""
    text = str(getattr(error, "java_exception", error))
    return text.strip().partition("\n")[0][:_MAX_CAUSE_CHARS]


def open_archive(
    spark: SparkSession | None, source: str | os.PathLike[str], argument: str = "source"
) -> Directory:
    """Return the directory of an archive that is to be read. Raises InvalidOption."""
    folder = open_directory(spark, source, argument)
    if not folder.exists():
        raise InvalidOption(
            f"{str(folder)!r} is not an archive: the directory does not exist",
            hint="pass a directory written by archive()"
            + ("" if argument == "folder" else ", or a queue object instead of its name"),
            argument=argument,
        )
    return folder


def read_parquet(files: Sequence[Directory], schema: str | StructType | None = None) -> DataFrame:
    """Read Parquet files, by default with all their columns. An unreadable file is an error."""
    reader = files[0].spark.read.options(ignoreMissingFiles=False, ignoreCorruptFiles=False)
    reader = reader.option("mergeSchema", "true") if schema is None else reader.schema(schema)
    return reader.parquet(*(each.pattern for each in files))


class Directory(ABC):
    """A directory or a file. Its `uri` has Spark's syntax, in which `%` is not special."""

    def __init__(self, spark: SparkSession, uri: str) -> None:
        self.spark = spark
        scheme, authority, self.path = _split(uri)
        self.file_system = f"{scheme}://{authority}"
        self.uri = self.file_system + self.path
        self.name = posixpath.basename(self.path)
        #: The URI for Spark's readers, which expand wildcards.
        self.pattern = self.file_system + _GLOB_CHARACTER.sub(r"\\\g<0>", self.path)

    def __truediv__(self, name: str) -> Self:
        return type(self)(self.spark, self.file_system + posixpath.join(self.path, name))

    def __str__(self) -> str:
        return self.uri

    @abstractmethod
    def exists(self) -> bool:
        """Return whether a directory or a file has this URI."""

    def names(self) -> list[str]:
        """Return the sorted names of the visible entries, or none if the directory is missing."""
        names = self._unless_deleted(self._names) or ()
        return sorted({name for name in names if not name.startswith(_HIDDEN)})

    def read_record(self, name: str) -> dict[str, Any] | None:
        """Return a JSON record, or None if it does not exist. Raises StorageError."""
        file = self / name
        return _parse_record(file, file._unless_deleted(file._read_text))  # noqa: SLF001

    def prefetch_records(self, name: str) -> dict[str, dict[str, Any]]:  # noqa: ARG002
        """Return the record `name` of each subdirectory, if that is faster than `read_record`."""
        return {}

    def write_record(self, name: str, value: object) -> None:
        """Create or replace a JSON record."""
        (self / name)._write_text(json.dumps(value))  # noqa: SLF001

    def count_rows(self, files: Sequence[Directory]) -> int:
        """Count the rows that the driver sees in Parquet files of this file system."""
        return read_parquet(files, "id string").count() if files else 0

    def sync(self) -> None:  # noqa: B027
        """Flush the files to stable storage. Remote file systems do that when a file is closed."""

    def remove(self, name: str) -> None:  # noqa: B027
        """Delete a file, if it exists and the session has a means to do so."""

    def _unless_deleted(self, read: Callable[[], T]) -> T | None:
        """Call `read`, but return None if it fails because a compaction has deleted the entry."""
        try:
            return read()
        except Exception:
            if self.exists():
                raise
            return None

    @abstractmethod
    def _names(self) -> Iterable[str]: ...

    @abstractmethod
    def _read_text(self) -> str: ...

    @abstractmethod
    def _write_text(self, text: str) -> None: ...


class ManagedDirectory(Directory):
    """A directory for which the session has a file system API."""

    @abstractmethod
    def sizes(self) -> dict[str, int]:
        """Return the size of each entry in bytes."""

    @abstractmethod
    def delete(self) -> None:
        """Delete the directory and its contents, which another process may be deleting too."""


class LocalDirectory(ManagedDirectory):
    """A directory on the machine of this Python process. Only `read_parquet` needs its session."""

    def __str__(self) -> str:
        return self.path

    def exists(self) -> bool:  # noqa: D102
        return Path(self.path).exists()

    def count_rows(self, files: Sequence[Directory]) -> int:  # noqa: D102
        from pyarrow import parquet  # noqa: PLC0415

        return sum(parquet.read_metadata(file.path).num_rows for file in files)

    def sizes(self) -> dict[str, int]:  # noqa: D102
        return {file.name: file.stat().st_size for file in self._files()}

    def remove(self, name: str) -> None:  # noqa: D102
        remove_file(Path(self.path, name), missing_ok=True)

    def delete(self) -> None:  # noqa: D102
        with suppress(FileNotFoundError):
            remove_tree(Path(self.path))

    def sync(self) -> None:  # noqa: D102
        _sync(self._files(), Path(self.path))

    def _files(self) -> list[Path]:
        return [Path(self.path, name) for name in self.names()]

    def _names(self) -> Iterable[str]:
        path = Path(self.path)
        return [entry.name for entry in path.iterdir()] if path.is_dir() else ()

    def _read_text(self) -> str:
        path = Path(self.path)
        if path.is_file():
            return path.read_text("utf-8")
        return "".join(file.read_text("utf-8") for file in self._files())

    def _write_text(self, text: str) -> None:
        path = Path(self.path)
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_name(f".{path.name}.part")
        temporary.write_text(text, "utf-8")
        _sync([temporary])
        if path.is_dir():
            remove_tree(path)
        # Hadoop would compare the new content with the checksum of the old one.
        remove_file(path.with_name(f".{path.name}.crc"), missing_ok=True)
        replace_file(temporary, path)
        _sync([], path.parent)


class RemoteDirectory(Directory):
    """A directory that only Spark can access."""

    def check_uploads(self) -> None:
        """Raise InvalidOption if `upload` is not possible."""

    @abstractmethod
    def upload(self, file: Path) -> None:
        """Copy a local file into the directory, replacing a file of the same name."""


class HadoopDirectory(RemoteDirectory, ManagedDirectory):
    """A directory in a Hadoop file system, configured like those of the session's queries."""

    def __init__(self, spark: SparkSession, uri: str, system: Any = None) -> None:  # noqa: ANN401
        super().__init__(spark, uri)
        self._system = system

    def __truediv__(self, name: str) -> Self:
        return type(self)(self.spark, f"{self.uri}/{name}", self._fs)

    def exists(self) -> bool:  # noqa: D102
        return bool(self._fs.exists(self._java_path()))

    def upload(self, file: Path) -> None:  # noqa: D102
        source, target = self._java_path(f"file://{file}"), (self / file.name)._java_path()  # noqa: SLF001
        delete_source, overwrite = False, True
        self._fs.copyFromLocalFile(delete_source, overwrite, source, target)

    def remove(self, name: str) -> None:  # noqa: D102
        self._fs.delete(self._java_path(f"{self.uri}/{name}"), False)

    def sizes(self) -> dict[str, int]:  # noqa: D102
        entries = self._fs.listStatus(self._java_path())
        return {entry.getPath().getName(): entry.getLen() for entry in entries}

    def delete(self) -> None:  # noqa: D102
        self._fs.delete(self._java_path(), True)

    @property
    def _fs(self) -> Any:  # noqa: ANN401
        """The `FileSystem`, which Hadoop shares with the application. It must not be closed."""
        if self._system is None:
            configuration = self.spark._jsparkSession.sessionState().newHadoopConf()  # noqa: SLF001
            self._system = self._java_path().getFileSystem(configuration)
        return self._system

    def _java_path(self, uri: str | None = None) -> Any:  # noqa: ANN401
        return getattr(self.spark._jvm, "org.apache.hadoop.fs.Path")(uri or self.uri)  # noqa: SLF001

    def _names(self) -> Iterable[str]:
        if not self.exists():
            return ()
        return [status.getPath().getName() for status in self._fs.listStatus(self._java_path())]

    def _read_text(self) -> str:
        if not self.exists():
            return ""
        if self._fs.getFileStatus(self._java_path()).isDirectory():
            return "".join((self / name)._read_text() for name in self.names())  # noqa: SLF001
        stream = self._fs.open(self._java_path())
        try:
            return bytes(stream.readAllBytes()).decode()
        finally:
            stream.close()

    def _write_text(self, text: str) -> None:
        target = self._java_path()
        temporary = self._java_path(f"{self.uri.removesuffix(self.name)}.{self.name}.part")
        stream = self._fs.create(temporary)
        try:
            stream.write(text.encode())
        finally:
            stream.close()
        self._fs.delete(target, True)
        if not self._fs.rename(temporary, target):
            raise OSError(f"cannot write {self.uri!r}: the file system refused to rename a file")


class ConnectDirectory(RemoteDirectory):
    """A directory in a file system of a Spark Connect server.

    `names` omits directories without visible files, and `read_record` cannot read a hidden file.
    """

    def exists(self) -> bool:  # noqa: D102
        return self._files() is not None

    def check_uploads(self) -> None:  # noqa: D102
        default = self.spark.sql("SET fs.defaultFS").collect()[0]["value"]
        scheme, authority, _ = _split(default) if is_uri(default) else ("file", "", "")
        if scheme == "file" or self.file_system not in (f"{scheme}://", f"{scheme}://{authority}"):
            raise InvalidOption(
                f"cannot write a report to {self.uri!r}: Spark Connect uploads files only to the "
                f"default file system of its server, which is {default!r}",
                hint="write the report to a local directory",
                argument="folder",
            )

    def upload(self, file: Path) -> None:  # noqa: D102
        self.spark.copyFromLocalToFs(str(file), posixpath.join(self.path, file.name))

    def prefetch_records(self, name: str) -> dict[str, dict[str, Any]]:  # noqa: D102
        from pyspark.errors import PySparkException  # noqa: PLC0415

        try:
            lines = self.spark.read.text(f"{self.pattern}/*/{name}")
            rows = lines.select("_metadata.file_path", "value").collect()
        except PySparkException:  # there are none, or one was deleted; `read_record` decides
            return {}
        entries = {self._entry(unquote(_split(uri)[2])): text for uri, text in rows if text}
        return {key: _parse_record(self / key / name, text) or {} for key, text in entries.items()}

    def _entry(self, path: str) -> str:
        """Return the name of the entry that contains a path."""
        return posixpath.relpath(path, self.path).split("/")[0]

    def _files(self) -> list[str] | None:
        """Return the paths of the visible files at any depth, or None if the URI is missing."""
        from pyspark.errors import AnalysisException  # noqa: PLC0415

        reader = self.spark.read.format("binaryFile").option("recursiveFileLookup", "true")
        try:
            return [unquote(_split(uri)[2]) for uri in reader.load(self.pattern).inputFiles()]
        except AnalysisException as error:
            if "PATH_NOT_FOUND" in str(error):
                return None
            raise

    def _names(self) -> Iterable[str]:
        return map(self._entry, self._files() or ())

    def _read_text(self) -> str:
        if not self._files():
            return ""
        return "".join(row[0] for row in self.spark.read.text(self.pattern).collect())

    def _write_text(self, text: str) -> None:
        from pyspark.sql import functions as f  # noqa: PLC0415

        row = self.spark.range(0, 1, 1, 1).select(f.lit(text))
        row.write.mode("overwrite").option("compression", "none").text(self.uri)
        if not self._files():
            raise not_shared(f"an executor wrote {self.uri!r}, but the driver cannot see it")


def not_shared(evidence: str) -> InvalidOption:
    """Create the error for a directory that is not the same on every machine."""
    return InvalidOption(
        f"{evidence}; the batch is not committed, and its rows remain in their source",
        hint="use a directory that the driver and all executors share, such as a common mount or "
        "an hdfs:// or s3a:// URI, and run the pipeline again",
        argument="folder",
    )


def _parse_record(file: Directory, text: str | None) -> dict[str, Any] | None:
    try:
        return dict(json.loads(text)) if text else None
    except (ValueError, TypeError) as error:
        raise StorageError(
            f"{str(file)!r} is not a JSON object: {error}",
            hint="restore it from a backup, or wait until the archive is fully copied",
        ) from error


def _split(uri: str) -> tuple[str, str, str]:
    """Return the scheme, the authority and the normalized path of a URI."""
    match = _URI.fullmatch(uri)
    assert match is not None  # noqa: S101  # callers pass URIs
    return match[1].lower(), match[2] or "", posixpath.normpath("/" + match[3].lstrip("/"))


def _sync(files: Iterable[Path], folder: Path | None = None) -> None:
    """Flush files, and the entries of a directory and of its parent."""
    try:
        for file in files:
            sync_file(file)
        if folder is not None and folder.exists():
            sync_folder(folder)
            sync_folder(folder.parent)
    except OSError as error:
        if error.errno not in _SYNC_UNSUPPORTED:
            raise
