"""A client that sends a call, and sends it again to the next host as if it had no response."""

from __future__ import annotations

import itertools
from typing import Any

import msgspec

from embedq.broker.puts.staging import PlainBodies, encode_messages
from embedq.ipc import protocol
from embedq.ipc.rpc import method_specs
from embedq.message import Draft
from embedq.storage.read.jobs import JOB_GROUP, ScheduleDefinition
from embedq.storage.schema import TABLES
from tests.ipc.hosts import Hosts

CALL = b'{"job":"work","args":[],"kwargs":{}}'
CHUNK = encode_messages(PlainBodies(0, [b"staged"]))
#: These tables change whenever a host starts or a client connects.
_VOLATILE = {"meta", "session"}
#: A row of these tables gets a new id when it is saved again.
_REPLACED = {"job_step_error", "schedule"}


def definition() -> ScheduleDefinition:
    return ScheduleDefinition("work", "jobs", "0 0 1 1 *", "UTC", "none", "allow", Draft(CALL))


class Resender:
    """Has the queues "orders" and "jobs". `admin` stands for the other processes."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        hosts.open()
        self.admin.declare("jobs", {})
        self.admin.job_register("jobs")
        self._numbers = itertools.count(1)
        self._held: list[protocol.HeldLease] = []
        self.peer = hosts.stack.enter_context(hosts.peer(numbers=self._numbers))
        self._epoch = self.peer.hello().epoch

    @property
    def admin(self) -> Any:
        return self.hosts.engine.admin

    def put(self, count: int = 1, queue: str = "orders", **options: Any) -> int:
        """Put messages, and return the last seq."""
        engine = self.hosts.engine
        drafts = [Draft(CALL, **options)] * count
        return engine.put_drafts(engine.queues[queue], drafts)[-1].seq

    def delayed_job(self, count: int = 1) -> int:
        return self.put(count, "jobs", available_at_ms=self.hosts.engine.now_ms() + 3_600_000)

    def running_job(self, **options: Any) -> tuple[str, int, int]:
        """Lease a new job to this client. Return its queue, seq and token."""
        seq, group = self.put(queue="jobs", **options), self.admin.group("jobs", JOB_GROUP).id
        (lease,) = self.peer.settle_and_claim(group=group, most=1, keep=True).leases
        self._held.append(protocol.HeldLease(group, seq, lease.counter, started=True, keep=True))
        return "jobs", seq, lease.counter

    def frame(self, method: str, *args: Any, **kwargs: Any) -> protocol.Call:
        """Build a call without `upto`, so that the host determines the bound of a purge."""
        values = method_specs()[method].positional_arguments(args, kwargs)
        return protocol.Call(self.peer.n(), method, msgspec.Raw(msgspec.msgpack.encode(values)))

    def send(self, call: protocol.Call) -> Any:
        """Return the result of a call, or the code of its error."""
        self.peer.send(call)
        response = self.peer.response_to(call.n)
        if isinstance(response, protocol.ErrorResponse):
            return response.code
        return method_specs()[call.method].decode_result(bytes(response.value))

    def change_host(self) -> None:
        self.hosts.open()
        self.peer.close()
        peer = self.hosts.peer(session=self.peer.token, numbers=self._numbers)
        self.peer = self.hosts.stack.enter_context(peer)
        self._epoch = self.peer.hello(epoch=self._epoch, held=self._held).epoch

    def contents(self) -> dict[str, list[Any]]:
        """Return the rows of the tables, and the settings that are kept elsewhere."""
        engine = self.hosts.engine

        def read(db: Any) -> dict[str, list[Any]]:
            names = set(TABLES) - _VOLATILE
            rows = {name: db.execute(f"SELECT * FROM {name}").fetchall() for name in names}
            for name in _REPLACED:
                rows[name] = [row[1:] for row in rows[name]]
            return {name: sorted(found, key=repr) for name, found in rows.items()}

        settings = [engine.queue_defaults, self.admin.redaction_rules()]
        limits = [self.admin.limits(group.queue.name, group.name) for group in engine.groups()]
        return {**engine.store.query(read), "settings": [*settings, limits]}
