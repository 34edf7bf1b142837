"""Keep the consumer processes of a Django test from sending real email.

Django selects its in-memory backend by changing the settings in memory, so a new process would
use the project's real backend.
"""

from __future__ import annotations

import os
from typing import Final

_IN_MEMORY: Final = "django.core.mail.backends.locmem.EmailBackend"


def use_in_memory_backend() -> None:
    """Replace the email backends as Django's `setup_test_environment` does."""
    from django.conf import ENVIRONMENT_VARIABLE, settings  # noqa: PLC0415  # optional dependency

    if not (settings.configured or os.environ.get(ENVIRONMENT_VARIABLE)):
        return
    if hasattr(settings, "MAILERS"):  # Django 6.1 and later
        settings.MAILERS = {alias: {"BACKEND": _IN_MEMORY} for alias in settings.MAILERS}
    else:
        settings.EMAIL_BACKEND = _IN_MEMORY
