"""The copying of a stopped database between files and PostgreSQL schemas.

The source is only read. If it needs a migration, or the recovery that follows a crash, these are
applied to a temporary file, which then takes the place of the source.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from embedq.access.location import locate
from embedq.broker.host import open_engine
from embedq.errors import InvalidOption, NotAnEmbedqFile, StoreInUse
from embedq.ipc import runtime_dir
from embedq.ipc.host.progress_recovery import outcome_files, recover_progress
from embedq.ipc.progress.table import RECORD_SUFFIXES, is_alive
from embedq.platform.permissions import make_private_folder
from embedq.platform.retry import remove_tree
from embedq.storage.copy import file, postgres
from embedq.storage.copy.tables import Progress, Source, Target, transfer
from embedq.storage.disk.files import PRIVATE_MODE, check_drive, check_name


class CopyReport(NamedTuple):
    """The number of copied rows by table, and the warnings for the user."""

    counts: dict[str, int]
    warnings: list[str]


def copy_database(source: str, target: str, progress: Progress) -> CopyReport:
    """Copy a database, given by its path or public URL, to an empty one.

    Raises:
        StoreInUse: A process is using either database.
        InvalidOption: The source does not exist, or the target is not empty.
        StoreCorrupt: The source is damaged.
        EmbedqError, OSError: Reading, writing or the verification failed.
    """
    if not locate(target).is_postgres:
        check_name(target, "copy target", "target")
        check_drive(target)
    source = locate(source).identity
    if source == locate(target).identity:
        raise InvalidOption(
            f"the source and the target are the same database, {source}",
            hint="choose another file or schema as the target",
            argument="target",
        )
    with ExitStack() as stack:
        original, lock_record = _open_source(stack, source)
        tables = _progress_tables(source)
        writer, folder = _open_target(stack, source, target)
        warnings = original.check(progress) if isinstance(original, file.FileSource) else []
        reader = original
        is_outdated = isinstance(original, file.FileSource) and not original.is_current()
        has_tables = bool(tables or outcome_files(source))
        needs_recovery = _needs_recovery(original, has_tables=has_tables)
        if is_outdated or needs_recovery:
            staged = folder / "source.db"
            _stage(original, staged, progress)
            if needs_recovery:
                progress("recovering deliveries", 0, 0)
                _recover(staged, source, lock_record, tables)
            reader = stack.enter_context(closing(file.FileSource(staged, source)))
        if isinstance(reader, file.FileSource):
            reader.check_types()
        counts = transfer(reader, writer, progress)
        original.query("SELECT 1")  # fails if a session has ended, and has lost its lock
        writer.commit()
    if isinstance(reader, file.FileSource) and reader.invalid_texts:
        warnings.append(f"invalid UTF-8 was replaced by U+FFFD in {reader.invalid_texts} values")
    return CopyReport(counts, warnings)


def _open_source(stack: ExitStack, path: str) -> tuple[Source, bytes]:
    """Lock and open the source. Also return the content of its lock file."""
    with _hint_to_stop("source"):
        if locate(path).is_postgres:
            return stack.enter_context(postgres.open_source(path)), b""
        record = stack.enter_context(file.lock_source(Path(path)))
    source = stack.enter_context(closing(file.FileSource(Path(path))))
    if not source.version():
        raise NotAnEmbedqFile(f"the source {path} is an empty file", hint="check the path")
    return source, record


def _open_target(stack: ExitStack, source: str, path: str) -> tuple[Target, Path]:
    """Lock and open the target. Also return a folder for temporary files."""
    with _hint_to_stop("target"):
        if locate(path).is_postgres:
            target = stack.enter_context(postgres.open_target(path))
            _progress_tables(path)
            parent = Path(source).parent
            if locate(source).is_postgres or not os.access(parent, os.W_OK):
                parent = Path(tempfile.gettempdir())
            return target, stack.enter_context(_temporary_folder(parent, path))
        real = stack.enter_context(file.lock_target(path))
        _progress_tables(path)
    folder = stack.enter_context(_temporary_folder(real.parent, real.name))
    return stack.enter_context(closing(file.FileTarget(real, folder / "target.db"))), folder


@contextmanager
def _hint_to_stop(role: str) -> Iterator[None]:
    try:
        yield
    except StoreInUse as error:
        error.hint = (
            f"stop all processes that use the {role}, including dashboards, which keep a sidecar "
            "running; then repeat the command"
        )
        raise


@contextmanager
def _temporary_folder(parent: Path, target: str) -> Iterator[Path]:
    """Yield a private folder. Its name is fixed, so that a killed copy's folder is removed."""
    folder = parent / f".embedq-copy-{blake2b(os.fsencode(target), digest_size=6).hexdigest()}"
    remove_tree(folder, ignore_errors=True)
    make_private_folder(folder)
    try:
        yield folder
    finally:
        remove_tree(folder, ignore_errors=True)


def _progress_tables(path: str) -> dict[bytes, Path]:
    """Return the progress tables by session token. Raises StoreInUse if a client is running."""
    folders = runtime_dir.progress_dirs(path)
    tokens = runtime_dir.previous_sessions(path)
    tables = {token: runtime_dir.progress_path(folders, token) for token in tokens}
    if any(map(is_alive, tables.values())):
        raise StoreInUse(
            f"database {path} is in use by a client that is waiting for a host",
            hint="stop all processes that use it, including dashboards, then repeat the command",
        )
    return tables


def _needs_recovery(source: Source, *, has_tables: bool) -> bool:
    """Return whether files beside the source may say what happened to an open delivery."""
    has_crash_log = isinstance(source, file.FileSource) and not source.query(
        "SELECT 1 FROM meta WHERE key='clean' AND value=1"
    )
    return (has_tables or has_crash_log) and bool(
        source.query("SELECT 1 FROM delivery WHERE ended IS NULL LIMIT 1")
    )


def _stage(source: Source, path: Path, progress: Progress) -> None:
    """Write the source to a file of the current format."""
    if isinstance(source, file.FileSource):
        source.save_migrated(path, progress)
        return
    with closing(file.FileTarget(path, path.with_suffix(".part"))) as staged:
        transfer(source, staged, progress)
        staged.commit()


def _recover(staged: Path, source: str, lock_record: bytes, tables: dict[bytes, Path]) -> None:
    """Settle the open deliveries of `staged` as the next host of the source would."""
    if locate(source).is_postgres:
        # A client does not update its table while the host is on another machine.
        with closing(file.FileSource(staged)) as copy:
            remote = {token for (token,) in copy.query("SELECT token FROM session WHERE awaited")}
        tables = {token: path for token, path in tables.items() if token not in remote}
    else:
        lock = Path(f"{staged}.lock")
        lock.touch(PRIVATE_MODE)
        lock.write_bytes(lock_record)
        with suppress(FileNotFoundError):
            shutil.copy(f"{source}.fatal", f"{staged}.fatal")
    folder = runtime_dir.create_runtime_dir(runtime_dir.progress_dirs(staged)[0])
    for path in outcome_files(source):
        shutil.copy(path, folder)
    for path in tables.values():
        shutil.copy(path, folder)
        for suffix in RECORD_SUFFIXES:
            with suppress(FileNotFoundError):
                shutil.copy(path.with_suffix(suffix), folder)
    with open_engine(staged, durability="normal", maintenance=False, survivors=tables) as engine:
        recover_progress(engine, strict=True)
