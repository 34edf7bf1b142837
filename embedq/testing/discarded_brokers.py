"""Garbage collection of the brokers that earlier tests have discarded.

Until it is collected, a broker contributes its consumers and queue options to each sandbox. A
collection takes longer than most tests, so it is skipped while all brokers are long-lived.
"""

import gc
import weakref
from typing import Final

from embedq.app.broker import Broker, all_brokers

#: A broker that survives this many collections is long-lived. One is not enough, because a test's
#: fixtures can create a broker before the sandbox starts.
_LONG_LIVED: Final = 2
#: For each broker, the collections that it has survived.
_survived: weakref.WeakKeyDictionary[Broker, int] = weakref.WeakKeyDictionary()
_is_requested = False


def request_collection() -> None:
    """Record that a long-lived broker may have been discarded."""
    global _is_requested  # noqa: PLW0603
    _is_requested = True


def collect_discarded_brokers() -> None:
    """Collect garbage if it was requested, or if a broker is not long-lived."""
    global _is_requested  # noqa: PLW0603
    if any(_is_requested or _survived.get(each, 0) < _LONG_LIVED for each in all_brokers()):
        gc.collect()
        _survived.update({each: _survived.get(each, 0) + 1 for each in all_brokers()})
    _is_requested = False
