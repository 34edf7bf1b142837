"""The delivery rows from which `peek` derives the attempts and the last error."""

from embedq.envelope.lifecycle import FINAL, Outcome
from embedq.message import ErrorInfo


def test_rows_follow_the_deliveries_of_each_group(engine, queue, group, clock):
    audit, _ = engine.group(queue, "audit"), engine.group(queue, "unused")
    seq, error = engine.put(queue, b"x"), ErrorInfo("ValueError", "bad")

    def rows():
        return engine.admin.deliveries([seq, seq + 1])

    assert rows() == []
    engine.fail(*engine.claim(group), error, delay_s=5)
    (failed,) = rows()
    assert (failed.seq, failed.group, failed.attempt) == (seq, group.id, 1)
    assert (failed.ended, failed.due) == (engine.now_ms(), engine.now_ms() + 5000)
    assert failed.outcome < FINAL
    assert ErrorInfo.decode(failed.error) == error
    clock.advance(5)
    leases = engine.claim(group)
    first, running = rows()
    assert ErrorInfo.decode(first.error) == error
    assert (running.group, running.attempt, running.ended) == (group.id, 2, None)
    assert not running.due
    engine.ack(*leases)
    engine.reject(*engine.claim(audit))
    outcomes = {row.group: row.outcome for row in rows()}
    assert outcomes == {group.id: Outcome.ACKED, audit.id: Outcome.DEAD}
