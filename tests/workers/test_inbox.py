"""The queue on which the main thread waits for signals."""

import threading
from queue import Empty

import pytest

from embedq.support.wakeup import Inbox
from tests.processes import TIMEOUT_S


def test_items_are_returned_in_order_and_then_the_wait_times_out():
    inbox = Inbox()
    for item in (1, None, 3):
        inbox.put(item)
    assert [inbox.get(0) for _ in range(3)] == [1, None, 3]
    with pytest.raises(Empty):
        inbox.get(1e-6)


def test_no_wakeup_is_lost_between_threads():
    requests, responses = Inbox(), Inbox()

    def echo():
        for _ in range(20):
            responses.put(requests.get(TIMEOUT_S))

    thread = threading.Thread(target=echo)
    thread.start()
    for number in range(20):
        requests.put(number)
        assert responses.get(TIMEOUT_S) == number
    thread.join()
