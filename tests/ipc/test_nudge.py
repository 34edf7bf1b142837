"""How a thread that waits is woken."""

import select
import threading

from embedq.ipc.client.connection import WakeupSocket


def waits(nudge: WakeupSocket) -> bool:
    return not select.select([nudge.reader], [], [], 0)[0]


def test_wakeups_are_coalesced_until_cleared() -> None:
    nudge = WakeupSocket()
    assert waits(nudge)
    for _ in range(3):
        nudge.notify()
    assert not waits(nudge)
    nudge.clear()
    assert waits(nudge)
    nudge.notify()
    assert not waits(nudge)
    nudge.close()
    assert nudge.closed


def test_notify_ends_the_wait() -> None:
    nudge = WakeupSocket()
    waiter = threading.Thread(target=nudge.wait, args=(60.0,))
    waiter.start()
    nudge.notify()
    waiter.join(20)
    assert not waiter.is_alive()
    nudge.close()
    nudge.notify()  # ignored after close
