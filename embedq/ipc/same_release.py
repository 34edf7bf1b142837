"""The rule that processes which share a database run the same release."""

from __future__ import annotations

import logging
from typing import Final

from embedq.errors import WrongVersion
from embedq.storage.vacancy import release_number

#: Stands for the release of a process whose handshake does not name it.
UNNAMED: Final = "0.10 or earlier"


def is_own(release: str) -> bool:
    """Return whether a version is that of this process, apart from its patch number."""
    return release_number(release) == release_number()


def wrong_version(host: str, host_release: str, client_release: str) -> WrongVersion:
    """Return the error for a client. `host` names the host's process."""
    return WrongVersion(
        f"the host, {host}, runs embedq {host_release}, but this process runs embedq "
        f"{client_release}; processes that share a database must run the same release, so stop "
        "those of the release that you are replacing"
    )


def log_waiting(path: str, error: WrongVersion) -> None:
    """Log that this process has met a host of another release, and waits for its exit."""
    logging.getLogger("embedq").error(
        "cannot use %s yet: %s. Until then, this process waits, and its calls raise WrongVersion",
        path,
        error.message,
    )
