"""Redirection of all brokers to temporary databases."""

import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from embedq.app.broker import Broker, all_brokers
from embedq.broker.host import MEMORY
from embedq.node.backend import BackendHolder
from embedq.node.runtime import Runtime, django_test_directory
from embedq.node.settings import TEST_DIRECTORY
from embedq.workers.integrations import django_databases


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
    django_test_directory()  # It encloses this redirection.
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


def isolate_django_test(*, has_databases: bool) -> None:
    """In Django's test environment, close the brokers that were opened before it began.

    With `has_databases`, also describe Django's test databases to subprocesses.
    """
    if threading.current_thread() is not threading.main_thread():  # A handler cannot stop them.
        return
    if (directory := django_test_directory()) is None:
        return
    earlier = [broker for broker in all_brokers() if broker.holder.test_directory != directory]
    # A broker in memory is already temporary, and a reset would lose its messages.
    _reset_brokers([x for x in earlier if x.holder.current is None or x.holder.path != MEMORY])
    if has_databases:
        django_databases.save(os.environ[TEST_DIRECTORY])


def _activate(directory: str | None, runtime: Runtime) -> None:
    BackendHolder.runtime = runtime
    if directory is None:
        os.environ.pop(TEST_DIRECTORY, None)
    else:
        os.environ[TEST_DIRECTORY] = directory


def _reset_brokers(brokers: list[Broker] | None = None) -> None:
    brokers = all_brokers() if brokers is None else brokers
    brokers = [b for b in brokers if b.holder.current is None or not b.holder.is_forked]
    # Callbacks run in reverse order: all handlers stop before any broker can be opened again.
    with ExitStack() as stack:
        for broker in brokers:
            stack.callback(broker.holder.reset)
        for broker in brokers:
            if broker.running:
                stack.callback(broker.stop)
