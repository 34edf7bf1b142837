"""Supervised streams whose session and query are simulated, so that they need no JVM."""

import threading
from functools import partial
from types import SimpleNamespace

from embedq import RetryPolicy
from embedq.spark.consumers.provider import SessionUnavailable
from embedq.spark.streams import checkpoints, guard, supervision
from tests.polling import wait_until

QUICK_RETRY = RetryPolicy(max_attempts=3, base=0.01)


class InvalidQueryError(Exception):
    """Stands for Spark's AnalysisException."""


class Query:
    """Has the members of a `StreamingQuery` that the supervision uses."""

    def __init__(self):
        self.runId = id(self)
        self.recentProgress, self.lastProgress = [], None
        self.status = {"isDataAvailable": False}
        self._ended, self._error = threading.Event(), None

    @property
    def isActive(self):  # noqa: N802
        return not self._ended.is_set()

    def awaitTermination(self, timeout=None):  # noqa: N802
        self._ended.wait(timeout)
        if self._error is not None:
            raise self._error

    def stop(self, error=None):
        self._error = self._error or error
        self._ended.set()

    def complete_batch(self, number, rows, offset=None):
        progress = {
            "batchId": number,
            "timestamp": "2027-01-02T03:04:05.000Z",
            "durationMs": {"addBatch": 900, "triggerExecution": 1000},
            "sources": [{"endOffset": offset, "numInputRows": rows}],
        }
        self.recentProgress.append(progress)
        self.lastProgress = progress


class _Harness:
    """Replaces `SparkHarness`."""

    cancel_grace_s = 5.0

    def __init__(self, factory, *_):
        self._factory, self._session = factory, None
        self.sessions = SimpleNamespace(get=self._call_factory)

    def _call_factory(self, _name):
        try:
            self._factory()
        except Exception as error:
            raise SessionUnavailable from error

    def adapt(self, function):
        def handler(body: bytes, delivery: supervision.Delivery) -> None:
            function(body, delivery, self._session)

        return handler

    def service(self, _runner):
        return None

    def call(self, _runner, invocation, handler):
        session = self._session = []  # the queries that the run has started
        invocation.on_cancel = lambda: [query.stop() for query in session]
        try:
            handler()
        except Exception as error:  # noqa: BLE001 - as in the real harness
            invocation.error = error
        finally:
            invocation.on_cancel()


class Streams:
    """Declares simulated streams, and lists the queries that they have started."""

    def __init__(self, monkeypatch):
        self.queries = []
        monkeypatch.setattr(supervision, "spark_harness", _Harness)
        monkeypatch.setattr(supervision, "is_alive", lambda _: True)
        monkeypatch.setattr(supervision, "is_permanent", lambda e: type(e) is InvalidQueryError)
        monkeypatch.setattr(supervision, "_POLL_S", 0.01)
        monkeypatch.setattr(supervision, "_PROGRESS_S", 0.01)
        monkeypatch.setattr(supervision, "_HEARTBEAT_S", 0.05)
        monkeypatch.setattr(guard, "is_connect", lambda _: True)
        monkeypatch.setattr(guard, "TAKEOVER_S", 0.3)

    def declare(self, broker, name="totals", *, prepare=lambda _: None, checkpoint="", **options):
        """Declare a stream. `prepare` receives each new query, and can raise or end it."""
        command = SimpleNamespace(
            options={"checkpointLocation": checkpoint or name}, query_name=""
        )
        writer = SimpleNamespace(_write_proto=command, _session=None)

        @broker.stream(name=name, **{"spark": list, "retry": QUICK_RETRY, **options})
        def start(session):
            session.append(query := checkpoints._start(lambda _: Query(), writer))
            self.queries.append(query)
            prepare(query)
            return query

    @property
    def active(self):
        return [query for query in self.queries if query.isActive]


def wait_for(broker, name="totals", timeout=60, **fields):
    """Return the status of a stream once it has the given values."""

    def matching(wanted):
        status = next((each for each in broker.streams.list() if each.name == name), None)
        seen[:] = [status]
        return status and wanted.items() <= {k: getattr(status, k) for k in wanted}.items()

    seen = []
    wait_until(partial(matching, fields), timeout, 0.02, description=(fields, seen))
    return seen[0]
