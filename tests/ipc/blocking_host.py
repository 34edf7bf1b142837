"""Hosts the database of its argument, with the default action for SIGPIPE.

After the first line of input, the process holds its GIL until the next byte arrives.
"""

import ctypes
import signal
import sys

from embedq import Broker

if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    with Broker(sys.argv[1], role="host") as broker:
        broker.wait_until_served()
        print("serving", flush=True)  # noqa: T201
        sys.stdin.readline()
        libc = ctypes.PyDLL(None)  # unlike CDLL, it keeps the GIL during a call
        libc.write(1, b"holding\n", 8)
        libc.read(0, ctypes.create_string_buffer(1), 1)
        sys.stdin.read()
