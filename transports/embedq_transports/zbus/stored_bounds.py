"""Migration of stored data: releases up to 0.10.0 gave `memory` queues a bound by default."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from embedq.errors import QueueNotFound

if TYPE_CHECKING:
    from embedq.net import Admin

_FORMER_DEFAULT: Final = 1000


def remove_default_bounds(admin: Admin) -> None:
    """Remove the bound of each queue that a listener without the `memory` option has created."""
    for name in admin.queues():
        with suppress(QueueNotFound):  # another process has just deleted it
            policy = admin.info(name).policy
            if policy.protocol_defaults and policy.max_length == _FORMER_DEFAULT:
                admin.declare(name, {"protocol_defaults": True})
