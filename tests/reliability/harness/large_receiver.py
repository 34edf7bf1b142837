"""A client that waits for one message, and reports its size and the number of its connections.

The arguments are the database or the host's address, and the key file for such an address. After
the first line of input, the process holds its GIL until the next byte arrives.
"""

import ctypes
import sys
import threading

from embedq import Broker
from embedq.ipc.client import dealer
from tests.processes import TIMEOUT_S


def hold_gil():
    sys.stdin.readline()
    libc = ctypes.PyDLL(None)  # unlike CDLL, it keeps the GIL during a call
    libc.write(1, b"holding\n", 8)
    libc.read(0, ctypes.create_string_buffer(1), 1)


def main(location, keys=None):
    # A client that freezes just after it has sent a request has no heartbeat that could expire.
    dealer.HEARTBEAT_TIMEOUT_MS = 600_000
    threading.Thread(target=hold_gil, daemon=True).start()
    with Broker(location, role="client", keys=keys) as broker:
        with broker.queue("scans", bytes).get(TIMEOUT_S) as delivery:
            size = len(delivery.body)
        print(size, broker.backend.handshakes, flush=True)  # noqa: T201


if __name__ == "__main__":
    main(*sys.argv[1:])
