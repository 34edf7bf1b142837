"""Redirection of all brokers to temporary databases."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from embedq.app.backend import BackendHolder
from embedq.app.broker import all_brokers
from embedq.app.runtime import Runtime
from embedq.app.settings import TEST_DIRECTORY
from embedq.workers import django_databases


@contextmanager
def temporary_databases() -> Iterator[Path]:
    """Replace the database of every broker with an empty temporary file.

    This applies to existing brokers, new brokers and subprocesses, including worker processes.
    Brokers with the same path still share a database. Running brokers are stopped on entry and on
    exit.

    Yields:
        The directory that contains the files. It is deleted on exit.
    """
    with redirect(Runtime()) as directory:
        yield directory


@contextmanager
def redirect(runtime: Runtime) -> Iterator[Path]:
    """Redirect all brokers, and restore the enclosing redirection, if any, on exit."""
    _reset_brokers()
    with ExitStack() as stack:
        directory = stack.enter_context(
            tempfile.TemporaryDirectory(prefix="embedq-test-", ignore_cleanup_errors=True)
        )
        stack.callback(_activate, os.environ.get(TEST_DIRECTORY), BackendHolder.runtime)
        stack.callback(_reset_brokers)
        _activate(directory, runtime)
        django_databases.save(directory)
        yield Path(directory)


def _activate(directory: str | None, runtime: Runtime) -> None:
    BackendHolder.runtime = runtime
    if directory is None:
        os.environ.pop(TEST_DIRECTORY, None)
    else:
        os.environ[TEST_DIRECTORY] = directory


def _reset_brokers() -> None:
    brokers = [b for b in all_brokers() if b.holder.current is None or not b.holder.is_forked]
    # Callbacks run in reverse order: all handlers stop before any broker can be opened again.
    with ExitStack() as stack:
        for broker in brokers:
            stack.callback(broker.holder.reset)
        for broker in brokers:
            if broker.running:
                stack.callback(broker.stop)
