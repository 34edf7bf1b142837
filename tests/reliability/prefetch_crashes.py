"""Run a host that is killed while its consumer holds prefetched messages."""

import signal
from pathlib import Path

from embedq import Broker
from tests.reliability.harness import launcher, prefetching_host

TOTAL, FATAL = 150, 50


def run_host(path, *arguments, status=0):
    """Return the (number, attempt) pairs that a host handled."""
    command = [prefetching_host.__file__, path, *arguments]
    assert launcher.run(command, cwd=path.parent, timeout=100) == status
    return read_log(path, was_killed=bool(status))


def read_log(path, *, was_killed):
    """Return the (number, attempt) pairs in the log of a host, and delete the log."""
    log = Path(f"{path}.log")
    rows = [tuple(map(int, line.split())) for line in log.read_text().splitlines()]
    log.unlink()
    assert not was_killed or max(leased for _, _, leased in rows) > 10, "nothing was prefetched"
    return [row[:2] for row in rows]


def crash(path, kind="thread", single_attempt=None):
    with Broker(path) as broker:
        numbers = broker.queue("numbers", int)
        numbers.put_many(range(single_attempt or TOTAL))
        if single_attempt:
            numbers.put_many(range(single_attempt, TOTAL), max_attempts=1)
    handled = run_host(path, kind, FATAL, status=-signal.SIGKILL)
    assert handled == [(number, 1) for number in range(FATAL + 1)]
    (table,) = Path(f"{path}.ipc").glob("*.marks")
    return table
