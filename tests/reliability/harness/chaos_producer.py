"""A client that puts numbers and logs the confirmed ones.

Arguments: database, log, first number, count. A put that raises NoHost has an unknown outcome; it
is logged separately and does not count.
"""

from __future__ import annotations

import itertools
import os
import sys
import time
from pathlib import Path

from embedq import Broker
from embedq.errors import NoHost


def unknown_of(log: Path) -> Path:
    """Return the path of the log of puts with an unknown outcome."""
    return log.with_name(f"unknown-{log.name}")


def connected(path: str) -> Broker:
    """Connect, retrying because the host may be slow on a busy machine."""
    until = time.monotonic() + 60
    while True:
        broker = Broker(path, role="client")
        try:
            broker.start()
        except NoHost:
            if time.monotonic() > until:
                raise
        else:
            return broker


def main(path: str, log: str, first: int, count: int) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    out, unknown = os.open(log, flags), os.open(unknown_of(Path(log)), flags)
    broker = connected(path)
    numbers = broker.queue("numbers", int)
    confirmed = 0
    for number in itertools.count(first):
        if confirmed == count:
            break
        try:
            numbers.put(number)
        except NoHost:
            os.write(unknown, b"%d\n" % number)
        else:
            os.write(out, b"%d\n" % number)
            confirmed += 1
    broker.stop()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
