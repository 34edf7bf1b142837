"""Hosts the database of its argument until its input ends."""

import sys

from embedq import Broker

if __name__ == "__main__":
    with Broker(sys.argv[1], role="host") as broker:
        broker.wait_until_served()
        print("serving", flush=True)  # noqa: T201
        sys.stdin.read()
