"""The Linux namespaces with which tests imitate a container."""

from __future__ import annotations

import shutil
import subprocess

#: Separate pid, network, IPC and mount namespaces. The started program has pid 1.
CONTAINER = ["--fork", "--kill-child", "--pid", "--mount-proc", "--net", "--ipc", "--mount"]


def can_have_namespaces() -> bool:
    unshare = shutil.which("unshare")
    if unshare is None:
        return False
    done = subprocess.run([unshare, *CONTAINER, "true"], capture_output=True, check=False)
    return done.returncode == 0
