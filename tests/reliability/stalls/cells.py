"""The cells of the stall tests, and the effects that the documentation permits in each.

A cell stalls one party by one method, under one load, on one store and route. The parties are:

* `host`: an application process that hosts the store itself
* `sidecar`: the sidecar of that process
* `client`: the process that makes the calls and runs the jobs
* `worker`: a member of the client's process pool
* `server`: PostgreSQL

The method `gil` holds the GIL, `stop` sends SIGSTOP, and `commit` blocks every commit.
"""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass(frozen=True)
class Load:
    """What the application does before, during and after the stall.

    Attributes:
        threads: The client's threads that put messages.
        pause_s: The pause between two puts of a thread.
        body_bytes: The size of each message.
        is_consumed: Whether the client also consumes the messages.
        workflows: The number of jobs that run steps in the client.
        events: The number of events that the host sends to the client during the stall.
    """

    threads: int = 1
    pause_s: float = 0.5
    body_bytes: int = 100
    is_consumed: bool = False
    workflows: int = 0
    events: int = 0


LOADS = {
    "puts": Load(threads=40, pause_s=1.5),
    # Together, the bodies exceed the 32 MiB that a client sends before the host has read them.
    "large": Load(threads=40, pause_s=8.0, body_bytes=1_000_000, is_consumed=True),
    "steps": Load(workflows=24),
    # ZeroMQ's default limit of a receive queue is 1,000 messages.
    "events": Load(workflows=2, events=1_300),
}
ROUTES = {"sqlite": ("socket", "tcp"), "postgres": ("socket", "tcp", "database")}
#: The loads for each store, party and method. Each runs on every route of the store.
MATRIX = {
    ("sqlite", "host", "gil"): ("puts", "large", "steps"),
    ("sqlite", "host", "stop"): ("puts", "large", "steps"),
    ("sqlite", "host", "commit"): ("puts", "steps"),
    ("sqlite", "sidecar", "stop"): ("puts",),
    ("sqlite", "sidecar", "commit"): ("large",),
    ("sqlite", "client", "gil"): ("large", "events"),
    ("sqlite", "client", "stop"): ("large", "events"),
    ("sqlite", "worker", "gil"): ("steps",),
    ("sqlite", "worker", "stop"): ("steps",),
    ("postgres", "host", "gil"): ("puts", "steps"),
    ("postgres", "host", "stop"): ("large",),
    ("postgres", "sidecar", "stop"): ("puts",),
    ("postgres", "client", "gil"): ("events",),
    ("postgres", "client", "stop"): ("steps",),
    ("postgres", "worker", "gil"): ("steps",),
    ("postgres", "server", "commit"): ("puts", "steps"),
    ("postgres", "server", "stop"): ("puts", "steps"),
}
NAMES = [
    f"{store}-{party}-{method}-{load}-{route}"
    for (store, party, method), loads in MATRIX.items()
    for load in loads
    for route in ROUTES[store]
]
#: A short stall exceeds the heartbeat timeout of a client. A long one also exceeds that of the
#: host, but not the 30 seconds for which a call waits for the host of a PostgreSQL store.
SHORT_S, LONG_S = 8.0, 22.0
#: The range of the time between the start of the load and the start of the stall.
PHASE_RANGE_S = (1.0, 6.0)
#: Each worker process runs one workflow.
WORKER_PROCESSES = 2


@dataclass(frozen=True)
class Cell:
    """One stall, which begins `phase_s` seconds after the load and lasts at least `seconds`."""

    store: str
    party: str
    method: str
    load_name: str
    route: str
    seconds: float
    phase_s: float

    @classmethod
    def named(cls, name: str, seconds: float, phase_s: float = PHASE_RANGE_S[0]) -> Cell:
        store, party, method, load_name, route = name.split("-")
        return cls(store, party, method, load_name, route, seconds, phase_s)

    @classmethod
    def seeded(cls, name: str, seed: str) -> Cell:
        """Return a cell whose times depend only on its name and the seed."""
        rng = random.Random(f"{seed} {name}")
        return cls.named(name, rng.choice((SHORT_S, LONG_S)), rng.uniform(*PHASE_RANGE_S))

    @property
    def name(self) -> str:
        return f"{self.store}-{self.party}-{self.method}-{self.load_name}-{self.route}"

    @property
    def load(self) -> Load:
        return LOADS[self.load_name]

    @property
    def workflows(self) -> int:
        return WORKER_PROCESSES if self.party == "worker" else self.load.workflows

    @property
    def is_host_stalled(self) -> bool:
        return self.party in {"host", "sidecar"}

    @property
    def ends_host_role(self) -> bool:
        """Whether the stall can cost the host its lock (reference/postgresql.md)."""
        is_server_suspended = (self.party, self.method) == ("server", "stop")
        return self.store == "postgres" and (self.is_host_stalled or is_server_suspended)

    @property
    def expects_takeover(self) -> bool:
        """Whether the client must take over during the stall.

        ZeroMQ answers heartbeats without the GIL, so a client on one of its routes can stay
        connected to a host that holds the GIL.
        """
        is_detectable = self.method == "stop" or self.route == "database"
        return self.store == "postgres" and self.is_host_stalled and is_detectable

    @property
    def blocks_puts(self) -> bool:
        """Whether no put can be confirmed during the stall."""
        is_replaceable = self.store == "postgres" and self.is_host_stalled
        return self.party != "worker" and not is_replaceable

    @property
    def permitted_errors(self) -> set[str]:
        """The suspended host of a file causes `NoHost` (reference/processes.md)."""
        is_host_suspended = self.is_host_stalled and self.method == "stop"
        return {"NoHost"} if self.store == "sqlite" and is_host_suspended else set()

    @property
    def permits_repeats(self) -> bool:
        """Whether the host disconnects the process that runs the jobs (reference/processes.md).

        On the route through the database, a suspended process keeps its jobs for longer than any
        stall (reference/postgresql.md).
        """
        is_consumer_suspended = self.party in {"client", "worker"} and self.method == "stop"
        return is_consumer_suspended and self.route != "database"
