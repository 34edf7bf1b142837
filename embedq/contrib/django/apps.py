"""The Django application configuration."""

from django.apps import AppConfig
from django.utils.module_loading import autodiscover_modules

from embedq.app.broker import configure_brokers
from embedq.contrib.django.conf import get_broker
from embedq.contrib.django.startup import install_hooks
from embedq.workers.django_databases import record_real_names


class EmbedqConfig(AppConfig):  # type: ignore[misc]
    """Registers the consumers of all installed applications, without starting them."""

    name = "embedq.contrib.django"
    label = verbose_name = "embedq"

    def ready(self) -> None:
        """Install the hooks, and import each application's `queues` and `tasks` modules."""
        record_real_names()
        configure_brokers(install_hooks)
        get_broker()
        autodiscover_modules("queues", "tasks")
