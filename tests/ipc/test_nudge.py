"""How a thread that waits is woken."""

import select
import threading

from embedq.ipc.client.connection import WakeupSocket


def waits(nudge: WakeupSocket) -> bool:
    return not select.select([nudge.reader], [], [], 0)[0]


def test_many_nudges_are_one_and_after_it_they_count_again() -> None:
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


def test_a_nudge_ends_the_waiting() -> None:
    nudge = WakeupSocket()
    waiter = threading.Thread(target=nudge.wait, args=(60.0,))
    waiter.start()
    nudge.notify()
    waiter.join(20)
    assert not waiter.is_alive()
    nudge.close()
    nudge.notify()  # nobody is there any more: nothing happens
