"""Successive hosts of one real database, on the virtual clock and without threads."""

import sys
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from importlib import import_module
from unittest.mock import patch

from embedq import Broker
from embedq.limits import LIMITS
from embedq.storage.sqlite import open_store
from embedq.support.database_url import is_postgres_url
from embedq.testing import Sandbox

START = datetime(2030, 1, 7, tzinfo=UTC)


def lower_limits(monkeypatch, limits):
    """Replace constants, given by dotted name, also in the modules that have imported them."""
    for path, value in limits.items():
        module, name = path.rsplit(".", 1)
        owner = import_module(module)
        original = getattr(owner, name)
        for key, each in sys.modules.copy().items():
            may_import = key.startswith("embedq.") and not name.startswith("_")
            if each is owner or (may_import and vars(each).get(name) is original):
                monkeypatch.setattr(each, name, value)


class Deployment:
    """Runs each host in a sandbox, with a new broker and the database at `location`.

    `declare` receives each broker, and its result becomes `app`.
    """

    def __init__(self, location, declare, limits=LIMITS):
        self.location = location
        self.is_postgres = is_postgres_url(location)
        self.app = self.broker = self.sandbox = self.engine = None
        self._declare = declare
        self._limits = limits
        self._now = START
        self._host = ExitStack()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._host.close()

    def _open_store(self):
        if self.is_postgres:
            from embedq.storage.postgres.store import open_postgres_store

            store = open_postgres_store(self.location, durability="normal")
        else:
            store = open_store(self.location, durability="normal", clock=self.sandbox._clock)
        store.recorded, store.is_deployed = {}, True
        return store

    def start(self, after=timedelta()):
        """Start a host, `after` this time without one."""
        self.broker = Broker(":memory:", limits=self._limits)
        self.app = self._declare(self.broker)
        enter = self._host.enter_context
        enter(patch("embedq.testing.database.RecordingStore", self._open_store))
        enter(patch("embedq.testing.sandbox.all_brokers", lambda: [self.broker]))
        self.sandbox = Sandbox(self._now + after, max_steps=100_000)
        enter(self.sandbox)
        self.broker.start()
        self.engine = self.broker.backend
        self.engine.maintenance.run_once()

    def stop(self):
        self._now = self.sandbox.now
        self._host.close()

    def kill(self):
        """End the host without its final commits."""
        self.engine.writer.close()
        self.engine.store.close(clean=False)
        self.engine._closed = True
        self.stop()

    def run(self, *durations):
        """Run the handlers, with at least one maintenance pass after each duration."""
        self.sandbox.run_until_idle()
        for duration in durations:
            self.sandbox.advance(duration)
        self.sandbox.attempts.clear()

    def query(self, statement, *values):
        return self.engine.store.query(lambda db: db.execute(statement, values).fetchall())

    def count(self, table):
        return self.query(f"SELECT count(*) FROM {table}")[0][0]
