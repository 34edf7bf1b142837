"""Garbage collection of the brokers that earlier tests have discarded.

Until it is collected, a broker contributes its consumers and queue options to each sandbox. A
collection takes longer than most tests, so it is skipped while all brokers are long-lived.
"""

import gc
import weakref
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
_is_requested = False


def request_collection() -> None:
    """Record that a long-lived broker may have been discarded."""
    global _is_requested  # noqa: PLW0603
    _is_requested = True


def record_brokers() -> None:
    """Record the brokers of a sandbox that ends, because its test may discard them."""
    for each in all_brokers():
        _survived.setdefault(each, 0)


def collect_discarded_brokers() -> None:
    """Collect garbage if it was requested, or if a broker is not long-lived."""
    global _is_requested  # noqa: PLW0603
    if any(map(_may_be_discarded, all_brokers())):
        for _ in range(_MAX_PASSES):
            if not gc.collect() or not _has_earlier_broker():
                break
        _survived.update({each: _survived.get(each, 0) + 1 for each in all_brokers()})
    _is_requested = False


def _may_be_discarded(broker: Broker) -> bool:
    return _is_requested or _survived.get(broker, 0) < _LONG_LIVED


def _has_earlier_broker() -> bool:
    """Return whether a broker of an earlier sandbox remains and may be discarded."""
    return any(each in _survived and _may_be_discarded(each) for each in all_brokers())
