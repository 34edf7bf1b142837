"""The EMBEDQ setting and the broker that it configures."""

import inspect
import pkgutil
from collections.abc import Mapping
from functools import cache

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from embedq.app.broker import Broker
from embedq.errors import InvalidOption, short_repr
from embedq.support.database_url import is_postgres_url


@cache
def get_broker() -> Broker:
    """Return the project's broker.

    The EMBEDQ setting holds either the arguments of `Broker` in upper case, or "BROKER" with the
    import path of an existing broker.

    Raises:
        ImproperlyConfigured: The setting is invalid.
    """
    options = getattr(settings, "EMBEDQ", {})
    if not isinstance(options, Mapping):
        raise ImproperlyConfigured(
            f'EMBEDQ must be a dict such as {{"PATH": "queue.db"}}, got {_shown(options)}'
        )
    valid = ["BROKER", *(name.upper() for name in inspect.signature(Broker).parameters)]
    for key in options:
        if key not in valid:
            raise ImproperlyConfigured(f"unknown key {key!r} in EMBEDQ; use {', '.join(valid)}")
    if "BROKER" in options:
        if len(options) > 1:
            raise ImproperlyConfigured(
                'EMBEDQ["BROKER"] cannot be combined with other keys; pass them to that Broker'
            )
        return _import_broker(options["BROKER"])
    try:
        return Broker(**{key.lower(): value for key, value in options.items()})
    except InvalidOption as error:
        raise ImproperlyConfigured(f"invalid EMBEDQ setting: {error}") from error


def _shown(value: object) -> str:
    return "a URL" if isinstance(value, str) and "://" in value else short_repr(value)


def _import_broker(name: str) -> Broker:
    message = (
        f'EMBEDQ["BROKER"] must name a Broker, such as "shop.queues.broker", got {_shown(name)}'
    )
    if is_postgres_url(name):
        raise ImproperlyConfigured(f'{message}; put the URL in EMBEDQ["PATH"]')
    try:
        broker = pkgutil.resolve_name(name)
    except (ImportError, AttributeError, ValueError, TypeError) as error:
        raise ImproperlyConfigured(f"{message}: {error}") from error
    if not isinstance(broker, Broker):
        raise ImproperlyConfigured(message)
    return broker
