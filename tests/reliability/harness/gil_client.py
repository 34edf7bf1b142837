"""A host, and a client whose handler holds the GIL for longer than its lease.

Arguments: DATABASE (host [no-renewal] | client POOL SECONDS). Both run until they read a line.
`no-renewal` is a planted fault that disables lease renewal.
"""

from __future__ import annotations

import ctypes
import logging
import sys

from embedq import Broker, Delivery
from embedq.broker.state import Lease

LEASE_S = 0.3


def say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def host(path: str) -> None:
    broker = Broker(path, role="host")
    broker.queue("orders", str, lease=LEASE_S)
    broker.wait_until_served()
    say("serving")
    sys.stdin.readline()
    broker.stop()


def handle(order: str, delivery: Delivery[str]) -> None:
    say(f"start {order} {delivery.attempt} {client.backend.route}")
    if order == "gil" and delivery.attempt == 1:
        ctypes.PyDLL(None).usleep(round(float(sys.argv[4]) * 1e6))  # PyDLL keeps the GIL


if sys.argv[2] == "client":  # also in a worker process
    client = Broker(sys.argv[1], role="client")
    pool = "process" if sys.argv[3] == "process" else None
    client.queue("orders", str, lease=LEASE_S).consumer(pool=pool, concurrency=1)(handle)

if __name__ == "__main__":
    logging.getLogger("embedq").setLevel(logging.CRITICAL)
    if "no-renewal" in sys.argv:
        Lease.liveness_check = property(lambda _: None, lambda *_: None)
    if sys.argv[2] == "host":
        host(sys.argv[1])
    else:
        with client:
            sys.stdin.readline()
