"""Run the `embedq` command in a subprocess."""

import subprocess
import sys
from contextlib import contextmanager

EMBEDQ = [sys.executable, "-W", "error", "-m", "embedq"]


@contextmanager
def started(folder, env, *args):
    with subprocess.Popen(
        [*EMBEDQ, *args],
        cwd=folder,
        env=env,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()
