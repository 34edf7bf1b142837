"""The watermark precedes the oldest request that the host must not run again."""

import random

from embedq.ipc import protocol
from embedq.ipc.client.pending_request import PendingRequest
from embedq.ipc.client.request_table import RequestTable


def test_watermark_after_random_requests_and_responses():
    def request(n, is_poll):
        in_flight[n] = is_poll
        frame = protocol.Call(n, "queues", b"")
        return PendingRequest(n, frame, print, idempotent=is_poll)

    rng, table, in_flight, last = random.Random(1), RequestTable(), {}, 0
    for _ in range(5_000):
        action = rng.choice(["add", "answer", "answer", "direct"])
        if action == "add":
            last = table.next_number()
            table.add(request(last, rng.random() < 0.6))
        elif action == "answer" and in_flight:
            del in_flight[table.pop(rng.choice(list(in_flight))).n]
        elif action == "direct" and table.direct:
            if rng.random() < 0.5:
                table.insert(request(table.direct, False))
            table.direct = 0
        elif action == "direct" and table.is_idle:
            last = table.direct = table.next_number()
        if rng.random() < 0.5:
            writes = [n for n, is_poll in in_flight.items() if not is_poll]
            assert table.watermark == min([*writes, table.direct or last + 1]) - 1
