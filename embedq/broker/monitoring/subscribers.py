"""The host's registry of the subscribers that listeners have, in all processes."""

from __future__ import annotations

from embedq.broker.core import Core
from embedq.broker.monitoring.processes import REPORT_TTL_S
from embedq.support.locks import new_lock

#: A queue, a group and a filter, as the protocol defines them.
Interest = tuple[str, str, str]


class SubscriberRegistry:
    """Keeps the latest report of each listener until it expires or its session ends."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._lock = new_lock()
        #: (protocol, session, listener) -> (expiry, interests)
        self._reports: dict[tuple[str, int, str], tuple[float, list[Interest]]] = {}

    def exchange(
        self, protocol: str, session: int, listener: str, interests: list[Interest]
    ) -> list[Interest] | None:
        """Implement `Admin.exchange_subscribers`."""
        engine, processes = self._engine, self._engine.process_registry
        now = engine.monotonic()
        live = {engine.session, *(each.id for each in processes.client_sessions())}
        with self._lock:
            self._reports = {key: each for key, each in self._reports.items() if each[0] > now}
            self._reports[protocol, session, listener] = now + REPORT_TTL_S, interests
            reports = {
                (sender, name): reported
                for (served, sender, name), (_, reported) in self._reports.items()
                if served == protocol and sender in live
            }
        listening = {
            each.session or engine.session
            for each in processes.processes()
            if each.serves(protocol)
        }
        # The clients of the previous host may not have reconnected or reported yet.
        has_survivors = engine.recovered_leases is not None or min(live) < engine.session
        is_taking_over = has_survivors and now < engine.opened_at + REPORT_TTL_S
        if is_taking_over or listening - {sender for sender, _ in reports}:
            return None
        reports.pop((session, listener), None)
        return [each for reported in reports.values() for each in reported]
