"""Wait for a file that another process is releasing, which takes a moment on Windows."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from embedq.platform.files import RELEASE_S

_POLL_S: Final = 0.01


def retry_until_released(use: Callable[[], object], is_held: Callable[[Exception], bool]) -> None:
    """Call `use` again while it raises an error that `is_held` accepts, for up to `RELEASE_S`."""
    for _ in range(round(RELEASE_S / _POLL_S)):
        try:
            use()
        except Exception as error:
            if not is_held(error):
                raise
            time.sleep(_POLL_S)
        else:
            return
    use()
