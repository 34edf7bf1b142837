"""The Django application configuration of the outbox."""

from asgiref.sync import sync_to_async
from django.apps import AppConfig
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router

from embedq.contrib.django.conf import get_broker
from embedq.contrib.django.outbox.checks import check_transaction_mode
from embedq.errors import InvalidOption
from embedq.outbox.sources import in_django_transaction


class _CurrentTransaction:
    def __init__(self, alias: str) -> None:
        self._alias = alias

    def get(self) -> object:
        connection = connections[self._alias]
        return connection if in_django_transaction(connection) else None

    async def aget(self) -> object:
        # Like the async ORM, use the thread of the synchronous code that called the coroutine.
        return await sync_to_async(self.get)()


class OutboxConfig(AppConfig):  # type: ignore[misc]
    """Declares the outbox of the project's broker, and uses it for calls inside `atomic()`."""

    name = "embedq.contrib.django.outbox"
    label = "embedq_outbox"
    verbose_name = "embedq outbox"

    def ready(self) -> None:
        """Declare the outbox in the database that the routers choose for this application."""
        alias = self.alias = router.db_for_write(self.get_model("Row"))
        broker = get_broker()
        try:
            #: The project's `Outbox`.
            self.outbox = broker.outbox(connections[alias])
        except InvalidOption as error:
            raise ImproperlyConfigured(f"invalid DATABASES[{alias!r}]: {error}") from error
        broker.transactions.current = _CurrentTransaction(alias)
        checks.register(check_transaction_mode)
