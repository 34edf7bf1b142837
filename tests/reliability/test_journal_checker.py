"""The journal checker, with minimal valid and invalid journals for each guarantee."""

from typing import Any

import pytest

from tests.reliability.harness.events import (
    Call,
    Closed,
    Delivered,
    Died,
    Event,
    Failure,
    Opened,
    Put,
    Result,
    body,
    digest,
)
from tests.reliability.harness.journal import (
    DeadLettered,
    Journal,
    Settled,
    Settling,
    Stale,
    Start,
    build_journal,
    history_to_journal,
    read_journal,
)
from tests.reliability.harness.journal_checker import Rules, check
from tests.reliability.harness.snapshot import DeadRow, Row, Snapshot

RULES = Rules(max_attempts={"q": 3}, ordered=frozenset({"line"}), drops=frozenset({"few"}))
LINE: dict[str, Any] = {"queue": "line", "slot": "a"}
OPENED = Opened(1)
AGAIN = Opened(2)


def put(call: int, *tags: int, queue: str = "q", **options) -> Call:
    return Call(call, "put", queue, puts=tuple(Put(tag, 5, **options) for tag in tags))


def start(tag: int, counter: int, attempt: int = 1, seq: int = 0, **more: Any) -> Start:
    """A delivery of message `tag`. Its seq defaults to the tag."""
    given: dict[str, Any] = {"queue": "q", "group": "g", "digest": digest(body(tag, 5)), **more}
    return Start(seq=seq or tag, attempt=attempt, counter=counter, tag=tag, **given)


def done(counter: int, how: str = "done") -> list[Any]:
    return [Settling(counter, how), Settled(counter)]


def file(
    waiting: tuple[int, ...] = (), dead: dict[int, tuple[str, int]] | None = None, queue: str = "q"
) -> Snapshot:
    """A snapshot with waiting messages, and dead letters as {tag: (reason, attempts)}."""
    snapshot = Snapshot(groups={name: {"g": 0} for name in {"q", "few", "line", queue}})
    snapshot.messages = {tag: (queue, body(tag, 5)) for tag in waiting}
    for tag, (reason, attempts) in (dead or {}).items():
        numbers = list(range(1, attempts + 1))
        snapshot.dead[tag, "g"] = DeadRow(queue, body(tag, 5), reason, numbers)
    return snapshot


def violations(*records: Any, snapshot: Snapshot | None = None, step_ms: int = 1) -> set[str]:
    flat: list[Any] = []
    for record in records:
        flat += record if isinstance(record, list) else [record]
    found = check(build_journal(flat, step_ms), snapshot or file(), RULES)
    return {one.guarantee for one in found}


PUT: list[Any] = [put(1, 7), Result(1, (7,))]
GOOD: list[Any] = [OPENED, PUT[0], PUT[1], start(7, 1), *done(1), Closed()]


def test_valid_journal_passes():
    assert violations(GOOD) == set()


def test_unconfirmed_put_may_or_may_not_be_stored():
    assert violations(OPENED, put(1, 7), AGAIN, Closed()) == set()
    assert violations(OPENED, put(1, 7), AGAIN, start(7, 1), done(1), Closed()) == set()


def test_detects_a_lost_confirmed_put():
    assert violations(OPENED, PUT, AGAIN, Closed()) == {"P1"}
    assert violations(OPENED, put(1, 7), Result(1), AGAIN, Closed()) == {"P1"}


def test_detects_a_missing_retry():
    failed = [OPENED, *PUT, start(7, 1), *done(1, "failed"), Closed()]
    assert violations(failed) == {"P2"}
    assert violations(failed[:-1], start(7, 2, 2), done(2), Closed()) == set()


def test_detects_a_missing_redelivery_after_a_crash():
    assert violations(OPENED, PUT, start(7, 1), AGAIN, Closed()) == {"P2"}


@pytest.mark.parametrize(("how", "expected"), [("release", set()), ("nack", {"P5"})])
def test_only_a_release_by_id_removes_an_attempt_from_a_dead_letter(how, expected):
    first = [Call(2, "by_id", "q", "g", (7,), how=how), Result(2)]
    second = [Call(3, "by_id", "q", "g", (7,), how="reject"), Result(3)]
    snapshot = file(dead={7: ("rejected", 0)})
    found = violations(OPENED, PUT, start(7, 1), first, second, AGAIN, Closed(), snapshot=snapshot)
    assert found == expected


def test_detects_a_stuck_message():
    assert violations(OPENED, PUT, AGAIN, Closed(), snapshot=file((7,))) == {"P2"}


def test_removed_message_must_not_be_delivered():
    cancel = [Call(2, "cancel", "q", seqs=(7,)), Result(2, (7,))]
    assert violations(OPENED, PUT, cancel, Closed()) == set()
    assert violations(OPENED, PUT, cancel, start(7, 1), done(1), Closed()) == {"P2"}
    assert violations(OPENED, PUT, cancel[0], AGAIN, start(7, 1), done(1), Closed()) == set()
    purge = [Call(2, "purge", "q"), Result(2)]
    assert violations(OPENED, PUT, purge, AGAIN, Closed()) == set()
    assert violations(OPENED, PUT, purge, AGAIN, start(7, 1), done(1), Closed()) == {"P2"}
    assert violations(OPENED, PUT, purge, Closed(), snapshot=file((7,))) == {"P2"}


def test_drop_oldest_queue_may_lose_messages():
    few = [put(1, 7, queue="few"), Result(1, (7,))]
    assert violations(OPENED, few, Closed()) == set()


def test_detects_a_delivery_after_a_confirmed_ack():
    assert violations(GOOD[:-1], AGAIN, start(7, 1, 2), done(1), Closed()) == {"P3"}
    # An unconfirmed ack allows a redelivery.
    unsure = [*GOOD[:-2], AGAIN, start(7, 1, 2), *done(1), Closed()]
    assert violations(unsure) == set()


def test_next_run_of_a_consumer_confirms_the_previous_one():
    two = [put(1, 7, 8), Result(1, (7, 8))]
    first = [start(7, 1, slot="a", run=1), Settling(1, "done")]
    second = [start(8, 2, slot="a", run=2), *done(2)]
    late = [start(7, 1, 2), *done(1)]
    assert violations(OPENED, two, first, second, AGAIN, late, Closed()) == {"P3"}
    other = [start(8, 2, slot="b", run=2), *done(2)]
    assert violations(OPENED, two, first, other, AGAIN, late, Closed()) == set()


def test_detects_an_acked_message_that_is_still_stored():
    assert violations(GOOD, snapshot=file((7,))) == {"P3"}
    assert violations(GOOD, snapshot=file(dead={7: ("max_attempts", 3)})) == {"P3"}


def test_detects_a_changed_body():
    changed = start(7, 1, digest="0" * 16)
    assert violations(OPENED, PUT, changed, done(1), Closed()) == {"P4"}
    snapshot = file(dead={7: ("rejected", 1)})
    snapshot.dead[7, "g"] = snapshot.dead[7, "g"]._replace(body=b"7:other")
    assert violations(
        OPENED, PUT, start(7, 1), done(1, "rejected"), Closed(), snapshot=snapshot
    ) == {"P4"}


def test_detects_a_message_that_was_never_put():
    assert violations(OPENED, start(7, 1), done(1), Closed()) == {"P4"}
    assert violations(OPENED, Closed(), snapshot=file((7,))) == {"P4"}
    refused = [put(1, 7), Failure(1, "queue_full")]
    assert violations(OPENED, refused, Closed()) == set()
    assert violations(OPENED, refused, start(7, 1), done(1), Closed()) == {"P4"}
    assert violations(OPENED, PUT, start(7, 1, queue="few"), done(1), Closed()) == {"P4"}


def test_detects_a_corrupt_dead_letter():
    assert violations(OPENED, PUT, Closed(), snapshot=file(dead={7: ("corrupt", 0)})) == {"P4"}


def test_attempt_interrupted_by_a_crash_must_count():
    died = [OPENED, *PUT, start(7, 1), AGAIN]
    assert violations(died, start(7, 1, 2), done(1), Closed()) == set()
    assert violations(died, start(7, 1, 1), done(1), Closed()) == {"P5"}


def test_only_crashes_may_skip_attempt_numbers():
    failed = [OPENED, *PUT, start(7, 1), *done(1, "failed")]
    assert violations(failed, start(7, 2, 3), done(2), Closed()) == {"P5"}
    assert violations(failed, AGAIN, start(7, 2, 3), done(2), Closed()) == set()


def test_release_must_not_count_an_attempt():
    given_back = [OPENED, *PUT, start(7, 1), *done(1, "released")]
    assert violations(given_back, start(7, 2, 1), done(2), Closed()) == set()
    assert violations(given_back, start(7, 2, 3), done(2), Closed()) == {"P5"}


def test_detects_a_violated_attempt_limit():
    many = [record for n in (1, 2, 3) for record in (start(7, n, n), *done(n, "failed"))]
    assert violations(OPENED, PUT, many, start(7, 4, 4), done(4), Closed()) == {"P5"}
    dead = file(dead={7: ("max_attempts", 3)})
    assert violations(OPENED, PUT, many, Closed(), snapshot=dead) == set()
    early = file(dead={7: ("max_attempts", 2)})
    assert violations(OPENED, PUT, many[:6], Closed(), snapshot=early) == {"P5"}


def test_detects_a_violated_crash_limit():
    endless = [put(1, 7, max_attempts=0), Result(1, (7,))]
    kills = [record for n in (1, 2, 3) for record in (start(7, 1, n), Opened(n + 1))]
    assert violations(OPENED, endless, kills, start(7, 1, 4), done(1), Closed()) == {"P5"}
    dead = file(dead={7: ("crashed", 3)})
    assert violations(OPENED, endless, kills, Closed(), snapshot=dead) == set()


def test_detects_a_dead_letter_with_missing_attempts():
    rejected = [
        OPENED,
        *PUT,
        start(7, 1),
        *done(1, "failed"),
        start(7, 2, 2),
        *done(2, "rejected"),
    ]
    assert violations(rejected, Closed(), snapshot=file(dead={7: ("rejected", 2)})) == set()
    assert violations(rejected, Closed(), snapshot=file(dead={7: ("rejected", 1)})) == {"P5"}


def test_detects_a_settlement_with_an_old_token():
    pulled = start(7, 1, until=4)
    again = [start(7, 2, 2, until=90), *done(2, "failed"), start(7, 3, 3), *done(3)]
    assert (
        violations(OPENED, PUT, pulled, again, Settling(1, "failed"), Stale(1), Closed()) == set()
    )
    assert violations(OPENED, PUT, pulled, again, done(1, "failed"), Closed()) == {"P6"}


def test_detects_a_double_settlement():
    assert violations(GOOD[:-1], Settled(1), Closed()) == {"P6"}


def test_detects_a_valid_lease_reported_as_stale():
    refused = [start(7, 1), Settling(1, "done"), Stale(1)]
    assert "P6" in violations(OPENED, PUT, refused, Closed())
    over = [start(7, 1, until=5), Settling(1, "done"), Stale(1)]
    assert violations(OPENED, PUT, over, start(7, 2, 2), done(2), Closed()) == set()


def test_detects_a_partial_put():
    three = put(1, 7, 8, 9)
    seen = [start(7, 1), *done(1), start(8, 2), *done(2)]
    assert violations(OPENED, three, AGAIN, seen, Closed()) == {"P7"}
    assert violations(OPENED, three, AGAIN, seen, start(9, 3), done(3), Closed()) == set()


def test_detects_a_partial_settlement():
    two = [put(1, 7, 8), Result(1, (7, 8))]
    run: dict[str, Any] = {"slot": "a", "run": 1}
    batch = [start(7, 1, **run), start(8, 2, **run), Settling(1, "done"), Settling(2, "done")]
    late = [start(8, 1, 2), *done(1)]
    assert violations(OPENED, two, batch, AGAIN, late, Closed()) == {"P7"}
    both = [start(7, 2, 2), *done(2)]
    assert violations(OPENED, two, batch, AGAIN, late, both, Closed()) == set()
    assert violations(OPENED, two, batch, AGAIN, Closed()) == set()


def test_detects_a_lost_or_redelivered_dead_letter():
    rejected = [OPENED, *PUT, start(7, 1), *done(1, "rejected")]
    event = DeadLettered("q", "g", 7, "rejected")
    letter = file(dead={7: ("rejected", 1)})
    assert violations(rejected, event, Closed(), snapshot=letter) == set()
    assert violations(rejected, event, Closed()) == {"P7"}
    again = [start(7, 2, 2), *done(2)]
    assert {"P3", "P7"} <= violations(rejected, event, again, Closed(), snapshot=letter)


def test_redrive_must_be_atomic():
    rejected = [OPENED, *PUT, start(7, 1), *done(1, "rejected")]
    redrive = [Call(2, "redrive", "q"), Result(2, (8,))]
    copy = [start(7, 2, seq=8, origin=7), *done(2)]
    letter = file(dead={7: ("rejected", 1)})
    assert violations(rejected, redrive, copy, Closed()) == set()
    assert violations(rejected, redrive[0], AGAIN, copy, Closed()) == set()
    assert violations(rejected, redrive[0], AGAIN, Closed(), snapshot=letter) == set()
    assert violations(rejected, redrive, copy, Closed(), snapshot=letter) == {"P7"}
    assert violations(rejected, copy, Closed()) == {"P4"}
    assert "P1" in violations(rejected, redrive, Closed())


@pytest.mark.parametrize(
    ("outcome", "receives", "expected"),
    [
        ("done", False, set()),
        ("done", True, {"P3"}),
        ("rejected", True, set()),
        ("rejected", False, {"P1"}),
    ],
)
def test_redriven_copy_reaches_exactly_the_groups_that_failed(outcome, receives, expected):
    snapshot = file()
    snapshot.groups["q"]["other"] = 0
    first = [start(7, 1), *done(1, "rejected"), start(7, 2, group="other"), *done(2, outcome)]
    redrive = [Call(2, "redrive", "q"), Result(2, (8,)), start(7, 3, seq=8, origin=7), *done(3)]
    other = [start(7, 4, seq=8, origin=7, group="other"), *done(4)] if receives else []
    assert violations(OPENED, PUT, first, redrive, other, Closed(), snapshot=snapshot) == expected


def test_redriven_copy_may_be_cancelled():
    rejected = [OPENED, *PUT, start(7, 1), *done(1, "rejected")]
    redrive = [Call(2, "redrive", "q"), Result(2, (8,))]
    cancel = [Call(3, "cancel", "q", seqs=(8,)), Result(3, (8,))]
    assert violations(rejected, redrive, cancel, Closed()) == set()
    assert violations(rejected, redrive[0], cancel, AGAIN, Closed()) == set()
    assert violations(rejected, cancel, AGAIN, Closed()) == {"P7"}


def test_undelivered_copy_may_be_redriven_again():
    rejected = [OPENED, *PUT, start(7, 1), *done(1, "rejected")]
    redrive = [Call(2, "redrive", "q"), Result(2, (8,))]
    more = [Call(3, "redrive", "q"), Result(3, (9,)), start(7, 2, seq=9, origin=8), *done(2)]
    assert violations(rejected, redrive, AGAIN, more, Closed()) == set()


def test_detects_a_message_that_is_both_waiting_and_dead():
    snapshot = file(waiting=(7,), dead={7: ("rejected", 1)})
    rejected = [start(7, 1), *done(1, "rejected")]
    assert violations(OPENED, PUT, rejected, Closed(), snapshot=snapshot) == {"P7"}


def test_detects_a_late_redelivery():
    died = [OPENED, *PUT, start(7, 1), AGAIN]
    late = [start(7, 1, 2), *done(1), Closed()]
    assert violations(died, late, step_ms=9_000) == set()
    others = [put(2, 8), Result(2, (8,)), start(8, 2), *done(2)]
    assert violations(died, others, late, step_ms=9_000) == {"P8"}
    # Only host uptime counts.
    assert violations(died[:-1], AGAIN, late, step_ms=90_000) == {"P8"}


def test_detects_concurrent_deliveries():
    two = [start(7, 1), start(7, 2, 2), *done(2), *done(1)]
    assert {"P9"} <= violations(OPENED, PUT, two, Closed())
    over = [start(7, 1, until=5), start(7, 2, 2), *done(2), Settling(1, "done"), Stale(1)]
    assert violations(OPENED, PUT, over, Closed()) == set()


def test_detects_an_ordering_key_violation():
    keyed = [put(1, 7, 8, key="k"), Result(1, (7, 8))]
    one, two = [start(7, 1), *done(1)], [start(8, 2), *done(2)]
    assert violations(OPENED, keyed, one, two, Closed()) == set()
    assert violations(OPENED, keyed, one[:1], two, one[1:], Closed()) == {"P9"}
    assert violations(OPENED, keyed, two, one, Closed()) == {"P9"}


@pytest.mark.parametrize(("priority", "result"), [(0, {"P9"}), (9, set())])
def test_detects_first_deliveries_out_of_order(priority, result):
    before = [put(3, 6, queue="line"), Result(3, (6,))]
    puts = [put(1, 7, queue="line"), Result(1, (7,))]
    puts += [put(2, 8, queue="line", priority=priority), Result(2, (8,))]
    busy = [start(6, 1, run=1, **LINE), *puts, *done(1)]
    wrong = [start(8, 2, run=2, **LINE), *done(2), start(7, 3, run=3, **LINE), *done(3)]
    assert violations(OPENED, before, busy, wrong, Closed()) == result


@pytest.mark.parametrize(("attempt", "result"), [(2, set()), (1, {"P9"})])
def test_only_a_message_that_a_killed_host_had_claimed_may_be_overtaken(attempt, result):
    puts = [put(1, 7, 8, queue="line"), Result(1, (7, 8))]
    starts = [start(8, 1, run=1, **LINE), *done(1), start(7, 2, attempt, run=2, **LINE), *done(2)]
    assert violations(OPENED, puts, AGAIN, starts, Closed()) == result


def test_put_confirmed_after_a_claim_may_be_overtaken():
    before = [put(3, 6, queue="line"), Result(3, (6,))]
    puts = [put(1, 7, queue="line"), put(2, 8, queue="line"), Result(2, (8,))]
    busy = [start(6, 1, run=1, **LINE), *puts, *done(1), Result(1, (7,))]
    starts = [start(8, 2, run=2, **LINE), *done(2), start(7, 3, run=3, **LINE), *done(3)]
    assert violations(OPENED, before, busy, starts, Closed()) == set()


def test_detects_a_duplicated_put():
    twice = [start(7, 1), *done(1), start(7, 2, seq=9), *done(2)]
    assert violations(OPENED, put(1, 7), AGAIN, twice, Closed()) == {"P10"}


def test_detects_a_failed_deduplication():
    first = [put(1, 7, dedup="d"), Result(1, (7,))]
    copy = [put(2, 8, dedup="d"), Result(2, (7,), (0,))]
    one = [start(7, 1), *done(1)]
    assert violations(OPENED, first, copy, one, Closed()) == set()
    assert violations(OPENED, first, put(2, 8, dedup="d"), AGAIN, one, Closed()) == set()
    assert violations(OPENED, first, copy[0], AGAIN, one, start(8, 2), done(2), Closed()) == {
        "P10"
    }


def test_repeated_put_with_a_dedup_key_is_one_message():
    repeated = [put(1, 7, dedup="d"), AGAIN, put(2, 7, dedup="d"), Result(2, (7,), (0,))]
    assert violations(OPENED, repeated, start(7, 1), done(1), Closed()) == set()
    assert violations(OPENED, repeated, Closed()) == {"P1"}


def test_journal_round_trips(tmp_path):
    journal = Journal(tmp_path / "j")
    for record in GOOD:
        journal.log(record)
    assert [line.record for line in read_journal(tmp_path / "j")] == GOOD


def test_the_last_line_of_a_writer_may_be_torn(tmp_path):
    path = tmp_path / "j"
    Journal(path).log(OPENED)
    with path.open("ab") as torn:
        torn.write(b'[5,["opened",')
    assert [line.record for line in read_journal(path)] == [OPENED]
    Journal(path).log(AGAIN)
    assert [line.record for line in read_journal(path)] == [OPENED, AGAIN]


def test_damage_inside_a_journal_is_an_error(tmp_path):
    path = tmp_path / "j"
    journal = Journal(path)
    with path.open("ab") as torn:
        torn.write(b'[5,["opened",\n')
    journal.log(AGAIN)
    with pytest.raises(ValueError, match="is damaged"):
        read_journal(path)


def test_retained_message_counts_as_settled():
    snapshot = file((7,))
    snapshot.retained = {"q"}
    snapshot.deliveries[7, "g"] = [Row(1, 1, 1, 0, 5, 10)]
    assert violations(GOOD, snapshot=snapshot) == set()


HELD = Snapshot(groups={"q": {"g": 0}})


def claim(call: int, attempt: int, counter: int) -> list[Event]:
    got = Delivered(7, attempt, counter, 7, digest(body(7, 5)))
    return [Call(call, "claim", "q", "g", limit=1), Result(call, deliveries=(got,))]


def history_violations(*events: Any) -> set[str]:
    return {one.guarantee for one in check(history_to_journal(events), HELD, Rules())}


HISTORY_PUT = [Opened(1), Call(1, "put", "q", puts=(Put(7, 5),)), Result(1, (7,))]


def test_valid_call_history_passes():
    ack = [Call(3, "ack", "q", "g", (7,)), Result(3)]
    assert history_violations(*HISTORY_PUT, *claim(2, 1, 1), *ack, Closed()) == set()
    assert (
        history_violations(*HISTORY_PUT, Died(), Opened(2), *claim(2, 1, 1), *ack, Closed())
        == set()
    )


def test_detects_a_redelivery_after_an_ack_in_a_call_history():
    ack = [Call(3, "ack", "q", "g", (7,)), Result(3)]
    again = claim(4, 2, 1)
    assert "P3" in history_violations(
        *HISTORY_PUT, *claim(2, 1, 1), *ack, Died(), Opened(2), *again, Closed()
    )


def test_result_is_matched_to_the_delivery_at_call_time():
    release = [Call(3, "release", "q", "g", (7,)), Result(3)]
    ack = [Call(5, "ack", "q", "g", (7,)), Result(5)]
    # The message is claimed again before the result of the release is logged.
    events = [*claim(2, 1, 1), release[0], *claim(4, 1, 2), release[1], *ack]
    assert history_violations(*HISTORY_PUT, *events, Closed()) == set()
