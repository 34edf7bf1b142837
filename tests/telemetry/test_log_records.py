"""Every log record has the attributes `event` and `embedq`."""

import logging
import re

from embedq import Broker, RetryPolicy
from tests.released import ROOT


def test_every_logger_in_the_source_sets_the_attributes(caplog):
    source = "".join(
        path.read_text()
        for folder in ("embedq", "transports")
        for path in (ROOT / folder).rglob("*.py")
    )
    assert "getLogger(__name__)" not in source
    for name in set(re.findall(r'getLogger\("(embedq[^"]*)"', source)):
        logging.getLogger(name).error("text")
    assert caplog.records
    for record in caplog.records:
        assert vars(record).keys() >= {"event", "embedq"}, f"add {record.name} to LOGGERS"


def test_events_keep_their_names_among_other_records(caplog):
    with Broker(":memory:") as broker:
        queue = broker.queue("q", retry=RetryPolicy(max_attempts=1))
        queue.consumer(lambda number: 1 / number)
        queue.put(0)
        broker.join(60)
        queue.pause()
        queue.put(1)
    found = {(each.name, each.event, each.embedq.get("queue")) for each in caplog.records}
    assert found >= {("embedq", "dead", "q"), ("embedq.attempts", "", "q"), ("embedq", "", "q")}
