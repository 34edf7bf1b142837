"""Django integration. Add "embedq.contrib.django" to INSTALLED_APPS.

`broker` is the project's broker, configured by the EMBEDQ setting.
"""

from embedq.app.broker import Broker
from embedq.contrib.django.conf import get_broker
from embedq.contrib.django.startup import setup, start

__all__ = ["broker", "get_broker", "setup", "start"]

broker: Broker


def __getattr__(name: str) -> Broker:
    if name == "broker":
        return get_broker()
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
