"""Matches Response frames to the producers that are waiting for them.

Consumers address a Response to the channel, or use the id of their pull, so the server has to
remember the producer.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeVar

#: Maximum number of tracked requests. The oldest are evicted first.
_MAX_REQUESTS: Final = 10_000
DIRECT: Final = "@direct"  # The channel key of a request to another client.


@dataclass(eq=False, repr=False, slots=True)
class PendingRequest:
    """A message whose producer awaits a Response. `channel` is the channel's lookup key."""

    channel: str
    message_id: bytes
    producer: bytes
    deadline: float = 0.0
    #: If pulled: the consumer, the pull's id, and the source that the consumer was shown.
    pull: tuple[object, bytes, bytes] | None = None


#: A pull's id and the target of the Response: a channel key (str) or a client id (bytes).
_PullKey = tuple[bytes, str | bytes]
_RequestSet = dict[PendingRequest, None]  # An ordered set, oldest first.
_K = TypeVar("_K")


class PendingRequests:
    """A listener's pending requests, each kept for `timeout` seconds."""

    def __init__(self, now: Callable[[], float], timeout: float) -> None:
        self._now = now
        self._timeout = timeout
        #: Ordered by deadline.
        self._all: OrderedDict[tuple[str, bytes, bytes], PendingRequest] = OrderedDict()
        self._by_id: dict[tuple[str, bytes], _RequestSet] = {}
        self._pulled: dict[object, dict[_PullKey, _RequestSet]] = {}

    def __len__(self) -> int:
        return len(self._all)

    def add(self, channel: str, message_id: bytes, producer: bytes) -> None:
        """Track a request. If the producer reuses the id, only the deadline is renewed."""
        key = (channel, message_id, producer)
        request = self._all.get(key)
        if request is None:
            request = self._all[key] = PendingRequest(channel, message_id, producer)
            self._by_id.setdefault((channel, message_id), {})[request] = None
        self._all.move_to_end(key)
        request.deadline = self._now() + self._timeout
        self._evict()

    def _evict(self) -> None:
        now = self._now()
        while self._all:
            oldest = next(iter(self._all.values()))
            if len(self._all) <= _MAX_REQUESTS and oldest.deadline > now:
                break
            self.remove(oldest)

    def record_pull(
        self, key: tuple[str, bytes, bytes], consumer: object, request_id: bytes, source: bytes
    ) -> None:
        """Record which consumer pulled a request, replacing any previous consumer.

        `key` holds the arguments given to add(); `source` is the source the consumer was shown.
        """
        request = self._all.get(key)
        if request is None:
            return
        self._clear_pull(request)
        request.pull = (consumer, request_id, source)
        pulls = self._pulled.setdefault(consumer, {})
        for target in (request.channel, source):
            pulls.setdefault((request_id, target), {})[request] = None

    def find_pulled(
        self, consumer: object, request_id: bytes, target: str | bytes
    ) -> PendingRequest | None:
        """Return the oldest request that matches a Response to a pulled message."""
        self._evict()
        return next(iter(self._pulled.get(consumer, {}).get((request_id, target), ())), None)

    def find(self, channel: str, message_id: bytes) -> PendingRequest | None:
        """Return the oldest request that matches a Response addressed to a channel."""
        self._evict()
        return next(iter(self._by_id.get((channel, message_id), ())), None)

    def get(self, channel: str, message_id: bytes, producer: bytes) -> PendingRequest | None:
        """Return the request that was added with these arguments, if it is still pending."""
        self._evict()
        return self._all.get((channel, message_id, producer))

    def remove(self, request: PendingRequest) -> None:
        """Stop tracking a request. Further Responses to it are dropped."""
        self._clear_pull(request)
        request.deadline = float("-inf")  # A callback may still hold the request.
        key = (request.channel, request.message_id)
        del self._all[(*key, request.producer)]
        _drop(self._by_id, key, request)

    def forget_consumer(self, consumer: object) -> None:
        """Forget a disconnected consumer's pulls, so that the next consumer can respond."""
        for requests in self._pulled.pop(consumer, {}).values():
            for request in requests:
                request.pull = None

    def _clear_pull(self, request: PendingRequest) -> None:
        if request.pull is None:
            return
        consumer, request_id, source = request.pull
        request.pull = None
        pulls = self._pulled[consumer]
        for target in (request.channel, source):
            _drop(pulls, (request_id, target), request)
        if not pulls:
            del self._pulled[consumer]


def _drop(index: dict[_K, _RequestSet], key: _K, request: PendingRequest) -> None:
    bucket = index[key]
    del bucket[request]
    if not bucket:
        del index[key]
