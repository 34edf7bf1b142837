"""`embedq streams`, and the findings of `doctor` about streams."""

import pytest

from embedq import Broker
from tests.streams import Streams, wait_for


@pytest.fixture
def streams(monkeypatch):
    return Streams(monkeypatch)


def findings(embedq):
    found = embedq.json("doctor")["findings"]
    return [(each["severity"], each["what"]) for each in found if "stream" in each["what"]]


def test_list_pause_resume_restart_and_remove(embedq, streams):
    broker = Broker(embedq.db)
    streams.declare(broker, prepare=lambda query: query.complete_batch(4, 20))
    with broker:
        status = wait_for(broker, state="running")
        row = embedq.ok("streams").splitlines()[1].split()
        assert row[:4] == ["totals", "running", status.worker, "4"]
        assert "@stream:totals" in embedq.ok("workers")
        assert "totals: running, batch 4 at " in embedq.json("doctor")["facts"]["streams"]
        assert findings(embedq) == []
        embedq.ok("streams", "pause", "totals")
        wait_for(broker, state="paused")
        assert findings(embedq) == [("note", "stream 'totals' is paused")]
        embedq.ok("streams", "resume", "totals")
        wait_for(broker, state="running", starts=2)
        embedq.ok("streams", "restart", "totals")
        wait_for(broker, state="running", starts=3)
        assert embedq.error("streams", "remove", "totals")[1]["code"] == "usage"
    [listed] = embedq.json("streams")["streams"]
    assert (listed["state"], listed["last_batch_rows"]) == ("waiting", 20)
    with Broker(embedq.db):
        assert findings(embedq) == [("warning", "stream 'totals' is not running in any process")]
    embedq.ok("streams", "remove", "totals")
    assert embedq.ok("streams", "list") == "no streams\n"
    assert embedq.error("streams", "pause", "totals")[1]["code"] == "stream_not_found"


def test_the_root_cause_of_a_failed_stream_is_shown_without_a_host(embedq, streams):
    broker = Broker(embedq.db)
    streams.declare(broker, prepare=lambda query: query.stop(OSError("no \x1b route to db1")))
    with broker:
        wait_for(broker, state="failed")
    assert embedq.ok("streams").endswith(": OSError: no \\x1b route to db1\n")
    [(severity, text)] = findings(embedq)
    assert severity == "warning"
    assert "has failed 3 times without progress, and has stopped: OSError: no " in text
    with Broker(embedq.db, redact=["db1"]):  # a rule that the failed run did not have
        assert "db1" not in embedq.ok("streams") + embedq.ok("doctor")
