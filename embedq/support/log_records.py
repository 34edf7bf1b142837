"""Give every record of embedq's loggers the attributes `event` and `embedq`."""

import logging
from typing import Final

#: A logger's filters do not apply to its children, so every logger is listed.
LOGGERS: Final = (
    "embedq",
    "embedq.attempts",
    "embedq.ipc",
    "embedq.jobs",
    "embedq.maintenance",
    "embedq.net",
    "embedq.outbox",
    "embedq.spark",
    "embedq.storage",
    "embedq.web",
    "embedq.workers",
)


def _add_defaults(record: logging.LogRecord) -> bool:
    vars(record).setdefault("event", "")
    vars(record).setdefault("embedq", {})
    return True


def has_application_filters(logger: logging.Logger) -> bool:
    """Return whether a logger has filters that may drop records."""
    return any(each is not _add_defaults for each in logger.filters)


def install_record_defaults() -> None:
    """Add the filter that sets the attributes, ahead of the application's filters.

    `import embedq` does not load `logging`. This is called by `embedq.events`, which every broker
    imports, and by the packages that can log without a broker.
    """
    for name in LOGGERS:
        filters = logging.getLogger(name).filters
        if _add_defaults not in filters:
            filters.insert(0, _add_defaults)
