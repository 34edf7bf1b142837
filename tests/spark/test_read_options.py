"""Parsing of read options."""

from __future__ import annotations

import pytest

from embedq import InvalidOption
from embedq.envelope.lifecycle import Outcome
from embedq.spark.datasource.options import ROWS_PER_PARTITION, parse_read_options

MINIMAL = {"path": "q.db", "subscribe": "orders"}


def test_defaults():
    parsed = parse_read_options(MINIMAL)
    assert (parsed.names, parsed.feed, parsed.start, parsed.end) == (
        ("orders",),
        "messages",
        None,
        None,
    )
    assert (parsed.per_partition, parsed.min_partitions) == (ROWS_PER_PARTITION, 1)
    assert parsed.fail_on_data_loss
    assert parsed.subscribes_to("orders")
    assert not parsed.subscribes_to("Orders")


def test_names_are_case_insensitive_and_write_options_are_ignored():
    parsed = parse_read_options(
        {"PATH": "q.db", "Subscribe": "a, b,a", "sinkId": "s", "queue": "x"}
    )
    assert parsed.names == ("a", "b")


def test_starting_and_ending_offsets():
    assert parse_read_options({**MINIMAL, "startingOffsets": "Latest"}).start == "latest"
    assert parse_read_options({**MINIMAL, "startingOffsets": '{"v": 1, "seq": 7}'}).start.seq == 7
    assert parse_read_options({**MINIMAL, "endingOffsets": "latest"}).end is None
    assert parse_read_options({**MINIMAL, "endingOffsets": '{"seq": 7}'}).end.seq == 7


def test_group_with_max_hold():
    parsed = parse_read_options(
        {
            "endpoint": "tcp://h:1",
            "subscribePattern": "o.*",
            "group": "g",
            "maxHold": "2d",
            "startingOffsets": "committed",
        }
    )
    assert (parsed.group, parsed.max_hold_s, parsed.start) == ("g", 172_800.0, "committed")
    assert parsed.subscribes_to("orders")
    assert not parsed.subscribes_to("no")


def test_states_are_outcomes_or_dead_letter_reasons():
    states = parse_read_options({**MINIMAL, "include": "history", "states": "acked, dead"}).states
    assert states == (Outcome.ACKED, Outcome.DEAD)
    assert parse_read_options({**MINIMAL, "include": "dead", "states": "expired"}).states == (
        "expired",
    )


@pytest.mark.parametrize(
    ("options", "argument"),
    [
        ({"subscribe": "a"}, "endpoint"),
        ({"path": "q.db"}, "subscribe"),
        ({**MINIMAL, "subscribePattern": "a"}, "subscribe"),
        ({"path": "q.db", "subscribePattern": "("}, "subscribePattern"),
        ({"path": "q.db", "subscribe": "a,,b"}, "subscribe"),
        ({**MINIMAL, "include": "all"}, "include"),
        ({**MINIMAL, "startingOffsets": "first"}, "startingOffsets"),
        ({**MINIMAL, "startingOffsets": '{"v": 2, "seq": 1}'}, "startingOffsets"),
        ({**MINIMAL, "startingOffsets": "committed"}, "startingOffsets"),
        ({**MINIMAL, "endingOffsets": '{"seq": -1}'}, "endingOffsets"),
        ({**MINIMAL, "startingTimestamp": "today"}, "startingTimestamp"),
        ({**MINIMAL, "maxOffsetsPerTrigger": "0"}, "maxOffsetsPerTrigger"),
        ({**MINIMAL, "minPartitions": "²"}, "minPartitions"),
        ({**MINIMAL, "maxRecordsPerPartition": "1e3"}, "maxRecordsPerPartition"),
        ({**MINIMAL, "failOnDataLoss": "yes"}, "failOnDataLoss"),
        ({**MINIMAL, "group": "g"}, "group"),
        ({**MINIMAL, "endpoint": "x", "group": "\n"}, "group"),
        ({**MINIMAL, "maxHold": "long"}, "maxHold"),
        ({**MINIMAL, "states": "acked"}, "states"),
        ({**MINIMAL, "include": "dead", "states": "acked"}, "states"),
        ({**MINIMAL, "subsribe": "a"}, "subsribe"),
        ({**MINIMAL, "zzz": "a"}, "zzz"),
    ],
)
def test_error_names_the_invalid_option(options, argument):
    with pytest.raises(InvalidOption) as caught:
        parse_read_options(options)
    assert caught.value.details["argument"] == argument
