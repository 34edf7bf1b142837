"""Start-up of Django in consumer processes, and of consumers in Django's server processes."""

import logging
import os
from typing import Final

import django
from django.conf import settings
from django.utils.autoreload import DJANGO_AUTORELOAD_ENV

from embedq.app.broker import Broker, configure_brokers
from embedq.contrib.django.conf import get_broker
from embedq.contrib.django.connections import ConnectionCleanup
from embedq.contrib.django.isolation import watch_test_environment
from embedq.node.django_test_run import management_command
from embedq.node.runtime import django_test_directory, is_django_reloader_parent
from embedq.node.settings import TEST_DIRECTORY
from embedq.support.imports import imported_module, is_importing
from embedq.workers.child.worker_context import is_worker
from embedq.workers.integrations import django_databases, django_email

_log = logging.getLogger("embedq")

#: How long running handlers may delay a code reload.
_RELOAD_GRACE_S: Final = 2.0


def setup() -> None:
    """Call `django.setup()` and install the Django hooks on all brokers in this process."""
    configure_brokers(install_hooks)
    django.setup()


def install_hooks(broker: Broker) -> None:
    """Make a broker set Django up in its worker processes and clean up connections."""
    broker.consumers.hooks.worker_setup.append(f"{__name__}:setup")
    broker.around_handler(ConnectionCleanup)
    broker.on_worker_start(_warn_in_reloader)
    broker.on_worker_start(_use_test_environment)


def _use_test_environment() -> None:
    """Isolate a subprocess that consumes the queues of a test, such as `runconsumers`."""
    directory = os.environ.get(TEST_DIRECTORY)
    if directory and django_databases.use_saved(directory):
        django_email.use_in_memory_backend()


def start(broker: Broker | None = None) -> None:
    """Run the consumers in this process until it exits. Call this at the end of wsgi.py.

    It has no effect if the broker is running, in a worker process, or in the parent process of
    `runserver`, which never reloads its code.

    Args:
        broker: The broker to start. The default is the project's broker.
    """
    broker = get_broker() if broker is None else broker
    if broker.running or is_worker() or is_django_reloader_parent():
        return
    configure_brokers(install_hooks)
    if django_test_directory() is not None:  # The project may lack embedq's application.
        watch_test_environment()
    grace = _RELOAD_GRACE_S if _is_reloader_child() else None
    with broker._lifecycle.starting_until_exit(grace, is_server=_is_server()):  # noqa: SLF001
        broker.start()


def _is_server() -> bool:
    """Return whether this process serves the WSGI application, or is loading it to do so."""
    if (command := management_command()) is None:
        return imported_module("django.core.wsgi") is not None
    # Any command can import that module through `django.test`, but not the project's own module.
    application = getattr(settings, "WSGI_APPLICATION", None) or ""
    return command == "runserver" or is_importing(application.rpartition(".")[0])


def _is_reloader_child() -> bool:
    return os.environ.get(DJANGO_AUTORELOAD_ENV) == "true"


def _warn_in_reloader() -> None:
    if is_django_reloader_parent() and not is_worker():
        _log.warning(
            "consumers were started in the parent process of runserver, which never reloads its "
            "code; start them with broker.start(), which skips that process"
        )
