"""The Django application configuration."""

from django.apps import AppConfig
from django.utils.module_loading import autodiscover_modules

from embedq.app.broker import configure_brokers
from embedq.contrib.django.conf import get_broker
from embedq.contrib.django.isolation import watch_test_environment
from embedq.contrib.django.startup import install_hooks
from embedq.node.runtime import django_test_directory
from embedq.workers.integrations.django_databases import record_real_names


class EmbedqConfig(AppConfig):  # type: ignore[misc]
    """Registers the consumers of all installed applications, without starting them."""

    name = "embedq.contrib.django"
    label = verbose_name = "embedq"

    def import_models(self) -> None:
        """Select the queues of a test run. Django calls this before every `ready`."""
        super().import_models()
        django_test_directory()  # The `ready` of an earlier application can start a subprocess.

    def ready(self) -> None:
        """Install the hooks, and import each application's `queues` and `tasks` modules."""
        record_real_names()
        watch_test_environment()
        configure_brokers(install_hooks)
        get_broker()
        autodiscover_modules("queues", "tasks")
