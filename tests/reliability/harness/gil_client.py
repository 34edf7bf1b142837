"""A host, and a client whose handler holds the GIL for longer than its lease.

Arguments: DATABASE (host [no-renewal] | client). Both run until they read a line. `no-renewal` is
a planted fault that disables lease renewal.
"""

from __future__ import annotations

import ctypes
import logging
import sys

from embedq import Broker, Delivery
from embedq.broker.state import Lease

LEASE_S = 0.3
#: Several lease periods, but less than the heartbeat timeout.
_KEPT_US = 1_500_000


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


def client(path: str) -> None:
    broker = Broker(path, role="client")

    @broker.queue("orders", str, lease=LEASE_S).consumer
    def handle(order: str, delivery: Delivery[str]) -> None:
        say(f"start {order} {delivery.attempt}")
        if order == "gil" and delivery.attempt == 1:
            ctypes.PyDLL(None).usleep(_KEPT_US)  # unlike CDLL, PyDLL keeps the GIL

    with broker:
        sys.stdin.readline()


if __name__ == "__main__":
    logging.getLogger("embedq").setLevel(logging.CRITICAL)
    if "no-renewal" in sys.argv:
        Lease.liveness_check = property(lambda _: None, lambda *_: None)
    {"host": host, "client": client}[sys.argv[2]](sys.argv[1])
