"""A client process that claims messages, starts some of them and waits to be killed.

Usage: `python -m tests.ipc.holder ENDPOINT FOLDER GROUP LIMIT STARTED [SUPERVISOR]`
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from embedq.ipc import protocol
from embedq.ipc.progress.table import Progress, ProgressTable
from tests.ipc.peer import Peer


def say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main(
    endpoint: str, folder: str, group: str, limit: str, started: str, supervisor: str | None = None
) -> None:
    peer = Peer(endpoint)
    table = ProgressTable.create(Path(folder), peer.token)
    watcher = None if supervisor is None else bytes.fromhex(supervisor)
    welcome = peer.hello(name="holder", progress_table=str(table.path), supervisor=watcher)
    table.rewrite(welcome.epoch)
    say(peer.token.hex())
    leases: list[protocol.WireLease] = []
    while len(leases) < int(limit):
        leases += peer.settle_and_claim(
            group=int(group), most=int(limit), wait_ms=None, keep=True
        ).leases
    for lease in leases[: int(started)]:
        table.start(lease.mark, lease.counter)
    say(f"holding {len(leases)}")
    for line in sys.stdin:
        if line == "fork\n":
            if not os.fork():
                sys.stdin.read()  # keeps the connection open until the test ends
                os._exit(0)
            say("forked")
        if line == "done\n":
            table.end(leases[0].mark, leases[0].counter, Progress.DONE)
            say("noted")
        if line == "answer\n":
            peer.settle_and_claim(
                *[
                    protocol.WireDisposition(int(group), each.message.seq, each.counter)
                    for each in leases
                ]
            )
            say("answered")


if __name__ == "__main__":
    main(*sys.argv[1:])
