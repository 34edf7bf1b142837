"""The system check of the outbox's database."""

from typing import Any

from django.apps import apps
from django.core import checks
from django.db import connections


def check_transaction_mode(app_configs: Any = None, **_: object) -> list[Any]:  # noqa: ANN401
    """Warn if SQLite transactions take the write lock only at their first write."""
    config = apps.get_app_config("embedq_outbox")
    connection = connections[config.alias]
    if connection.vendor != "sqlite" or (app_configs is not None and config not in app_configs):
        return []
    mode = connection.settings_dict["OPTIONS"].get("transaction_mode")
    if str(mode).upper() in ("IMMEDIATE", "EXCLUSIVE"):
        return []
    return [
        checks.Warning(
            f"The outbox relay also writes to the SQLite database {config.alias!r}, so a "
            'transaction that reads before it writes can fail with "database is locked".',
            hint=f'Add "transaction_mode": "IMMEDIATE" to DATABASES[{config.alias!r}]["OPTIONS"].',
            id="embedq_outbox.W001",
        )
    ]
