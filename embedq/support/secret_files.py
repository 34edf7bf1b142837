"""The remedy for a file with credentials that other users can access."""

from __future__ import annotations

import stat
from pathlib import Path

from embedq.platform.permissions import restrict_command
from embedq.platform.types import Access


def restrict_hint(path: Path, access: Access, mode: str = "600") -> str:
    """Return how to restrict a file, given its `secret_access`. `mode` is that of chmod."""
    if access.is_mounted_secret:
        return (
            "mount it with mode 0440 and a group of this process (in Kubernetes, set "
            "`defaultMode: 0440` and `fsGroup`)"
        )
    command = f"run `{restrict_command(path, access, mode)}`"
    if access.is_inherited and access.mode & stat.S_IWGRP:
        return f"{command}, or assign the volume to a group that no other account belongs to"
    return command
