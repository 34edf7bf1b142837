"""Hosts a file in a subprocess, and recreates or restores it between two hosts."""

import shutil
import subprocess
import sys
from contextlib import contextmanager
from unittest.mock import patch

from embedq.storage.sqlite import open_store
from tests.processes import TIMEOUT_S, kill, line_of

_HOST = """
import sys
from embedq import Broker
broker = Broker(sys.argv[1], role="host")
for name in sys.argv[2:]:
    broker.queue(name)
with broker:
    broker.wait_until_served()
    print("ready", flush=True)
    for line in sys.stdin:
        exec(line)
        print("done", flush=True)
"""


@contextmanager
def host(path, *queues, is_killed=False):
    """Host `path`, whose `queues` are created in order. Yield a function that runs a statement."""
    command = [sys.executable, "-c", _HOST, str(path), *queues]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=path.parent, text=True, **pipes) as process:

        def run(statement):
            print(statement, file=process.stdin, flush=True)
            assert line_of(process) == "done\n"

        try:
            assert line_of(process) == "ready\n"
            yield run
            if not is_killed:
                process.stdin.close()
                assert process.wait(TIMEOUT_S) == 0
        finally:
            kill(process)


def replace(path, backup=None):
    """Delete the database's files, and install a backup if there is one."""
    for each in path.parent.glob(f"{path.name}*"):
        if each.is_file():
            each.unlink()
    if backup is not None:
        shutil.copy(backup, path)


def replace_by_snapshot(path, backup):
    """Install a backup whose later seqs are issued again, like a file system snapshot."""
    replace(path, backup)
    with patch("embedq.storage.sqlite.skip_lost_seqs", lambda reserved: reserved):
        open_store(path).close(clean=True)
