"""Garbage collection of the brokers that earlier tests have discarded.

Until it is collected, a broker contributes its consumers and queue options to each sandbox. A
collection takes longer than most tests, so it is skipped while all brokers are long-lived.
"""

import gc
import weakref
from collections.abc import Container
from typing import Final

from embedq.app.broker import Broker, all_brokers

#: A broker that survives the collections of this many sandboxes is long-lived. One is not enough,
#: because a test's fixtures can create a broker before the sandbox starts.
_LONG_LIVED: Final = 2
#: A collection can release a broker that only the next one frees, as when the broker is a value in
#: a `WeakKeyDictionary`. The limit is for threads that keep producing garbage.
_MAX_PASSES: Final = 3
#: For each broker of an earlier sandbox, the sandboxes whose collection it has survived.
_survived: weakref.WeakKeyDictionary[Broker, int] = weakref.WeakKeyDictionary()


def known_brokers() -> Container[Broker]:
    """Return the brokers that sandboxes have used so far, without keeping them alive."""
    return weakref.WeakSet(_survived)


def record_end_of_fixture(earlier: Container[Broker]) -> None:
    """Record that the brokers may be discarded, except for those that preceded the fixture."""
    for each, count in list(_survived.items()):
        if each not in earlier:
            _survived[each] = min(count, _LONG_LIVED - 1)


def record_end_of_sandbox() -> None:
    """Record the brokers of a sandbox, because its test may discard them."""
    for each in all_brokers():
        _survived.setdefault(each, 0)


def collect_discarded_brokers() -> None:
    """Collect garbage, unless all brokers are long-lived."""
    if any(_survived.get(each, 0) < _LONG_LIVED for each in all_brokers()):
        for _ in range(_MAX_PASSES):
            if not gc.collect() or not _has_earlier_broker():
                break
        _survived.update({each: _survived.get(each, 0) + 1 for each in all_brokers()})


def _has_earlier_broker() -> bool:
    """Return whether a broker of an earlier sandbox remains and is not long-lived."""
    return any(each in _survived and _survived[each] < _LONG_LIVED for each in all_brokers())
