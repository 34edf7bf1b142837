"""End a burst whose remaining messages need a process pool that cannot start."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from embedq.errors import EmbedqError, QueueError
from embedq.workers.services import ServiceThread

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.broker.waiting.idle import Target
    from embedq.workers.manager import ConsumerManager

_POLL_S: Final = 0.25
_STOP_TIMEOUT_S: Final = 1.0


@contextmanager
def stop_on_start_failure(
    manager: ConsumerManager, backend: Backend, stop: Callable[[], object]
) -> Iterator[None]:
    """Call `stop` once the burst cannot proceed, and raise QueueError when the block exits."""
    errors: list[QueueError] = []

    def watch(thread: ServiceThread) -> None:
        while not errors and thread.sleep(_POLL_S):
            with suppress(EmbedqError):  # The burst's own wait reports a failure of the store.
                if (error := find_failure(manager, backend)) is not None:
                    errors.append(error)
                    stop()

    thread = ServiceThread("embedq-burst-watch", watch, stop_timeout_s=_STOP_TIMEOUT_S)
    thread.start()
    try:
        yield
    finally:
        thread.stop()
    if errors:
        raise errors[0]


def find_failure(manager: ConsumerManager, backend: Backend) -> QueueError | None:
    """Return an error if only pools that cannot start have messages, and nobody consumes them."""

    def is_idle(targets: list[Target]) -> bool:
        return not targets or backend.admin.wait_idle(targets, 0, True).busy is None

    failures = {
        pool.spec: error
        for pool in manager.process_pools
        if not pool.ended and (error := pool.start_failure())
    }
    others = [pool.spec for pool in manager.pools if not pool.ended and pool.spec not in failures]
    if not failures or not is_idle([(spec.queue, spec.group) for spec in others]):
        return None
    for spec, error in failures.items():
        stats = backend.admin.group_stats(spec.queue, spec.group)
        if not (stats.leased or stats.waiters or is_idle([(spec.queue, spec.group)])):
            return QueueError(
                f"queue {spec.queue!r} still has messages, but the worker processes of "
                f"{spec.name} cannot start: {error}",
                hint="correct that error and run the program again; the messages remain queued",
                queue=spec.queue,
            )
    return None
