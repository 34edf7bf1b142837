"""Keeps the application from forking while another thread starts one of embedq's subprocesses.

A forked child would inherit the subprocess's ends of its pipes. `subprocess.Popen` would then
block until that child exits, and the end of the subprocess would go unnoticed.
"""

from contextlib import suppress
from typing import Final

from embedq.platform.processes import register_at_fork
from embedq.support.locks import new_rlock

#: Hold it from the creation of a subprocess's pipes until that subprocess's ends are closed here.
SPAWN_LOCK: Final = new_rlock()
_TIMEOUT_S: Final = 10.0


def _release() -> None:
    with suppress(RuntimeError):  # The wait for the lock has timed out.
        SPAWN_LOCK.release()


register_at_fork(
    before=lambda: SPAWN_LOCK.acquire(timeout=_TIMEOUT_S),
    after_in_parent=_release,
    after_in_child=_release,
)
