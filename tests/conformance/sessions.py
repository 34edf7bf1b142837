"""Store conformance: sessions, tokens and saved put results."""

from __future__ import annotations

from embedq.envelope.lifecycle import Outcome
from embedq.storage import ops
from embedq.storage.ops import (
    SESSION_TTL_MS,
    CloseSession,
    Fail,
    OpenSession,
    PutResult,
    PutRows,
    Reissue,
    RemoveSessions,
    SavePutResults,
)
from tests.conformance.atomicity import commit_and_fail
from tests.conformance.scenario import (
    ENDED,
    PUT_AT,
    RETRY_AT,
    STARTED,
    Scenario,
    Section,
    plain,
    row,
)

TOKEN = bytes(range(16))


def again(scenario: Scenario, token: bytes = TOKEN, *, now: int = STARTED) -> tuple[int, dict]:
    op = scenario.do(OpenSession("again", now, token))
    return op.id, ops.decode_put_results(op.requests)


class Sessions(Section):
    def test_token_resumes_a_session_on_the_next_host(self, scenario: Scenario) -> None:
        first = scenario.do(OpenSession("client-1", STARTED, TOKEN))
        other = scenario.do(OpenSession("client-2", STARTED, bytes(16)))
        nameless = [scenario.session("host"), scenario.session("host")]
        assert len({first.id, other.id, *nameless}) == 4
        assert first.requests == b""
        scenario.reopen()
        assert again(scenario) == (first.id, {})
        assert scenario.store.session_names([first.id, other.id]) == {
            first.id: "again",
            other.id: "client-2",
        }

    def test_put_and_its_result_are_committed_together(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        session = scenario.do(OpenSession("client", STARTED, TOKEN)).id
        put, more = plain(queue, b"a", b"b", b"c"), plain(queue, b"d")
        rows = PutRows(queue, PUT_AT, [row(dedup_key="k", dedup_until=1 << 40)] * 2)
        known: dict[int, PutResult] = {3: (17, 2), 4: ([1, 2], [1])}
        fresh = [(5, put, 0, 1), (6, put, 1, 2), (7, more, 0, 1), (8, put, 3, 0)]
        scenario.commit(put, more, rows, SavePutResults(session, known, fresh, [(9, rows)]))
        scenario.reopen()
        number, kept = again(scenario)
        assert number == session
        assert kept == {
            3: (17, 2),
            4: ([1, 2], [1]),
            5: (put.first, 1),
            6: (put.first + 1, 2),
            7: (more.first, 1),
            8: (0, 0),
            9: (rows.seqs, [1]),
        }

    def test_result_is_not_saved_if_the_put_fails(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        session = scenario.do(OpenSession("client", STARTED, TOKEN)).id
        put = plain(queue, b"a")
        scenario.commit(put, SavePutResults(session, {}, [(1, put, 0, 1)]))
        lost = plain(queue, b"b")
        commit_and_fail(
            scenario.store, [lost, SavePutResults(session, {}, [(2, lost, 0, 1)])], ValueError
        )
        assert again(scenario)[1] == {1: (put.first, 1)}

    def test_saved_results_replace_earlier_ones(self, scenario: Scenario) -> None:
        session = scenario.do(OpenSession("client", STARTED, TOKEN)).id
        scenario.do(SavePutResults(session, {1: (1, 1), 2: (2, 1)}))
        scenario.do(SavePutResults(session, {2: (2, 1)}))
        assert again(scenario)[1] == {2: (2, 1)}

    def test_closed_session_keeps_its_name_but_cannot_be_resumed(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        session = scenario.do(OpenSession("client", STARTED, TOKEN)).id
        scenario.start(group, *scenario.put(queue), session=session)
        scenario.do(SavePutResults(session, {1: (1, 1)}))
        scenario.do(CloseSession(session))
        scenario.do(SavePutResults(session, {2: (2, 1)}))  # too late
        scenario.do(CloseSession(12_345))
        number, kept = again(scenario)
        assert number != session
        assert kept == {}
        assert scenario.store.session_names([session]) == {session: "client"}

    def test_session_without_deliveries_is_deleted_on_close(self, scenario: Scenario) -> None:
        host, sessions = scenario.session("host"), []
        for number in range(3):
            session = scenario.do(OpenSession("task", STARTED, bytes([number]))).id
            scenario.do(OpenSession("task", STARTED, bytes([number])))  # it reconnects
            scenario.do(CloseSession(session))
            scenario.do(SavePutResults(session, {1: (1, 1)}))  # too late
            sessions.append(session)
        assert len({host, *sessions}) == 4  # ids are not reused
        assert scenario.store.session_names([host, *sessions]) == {host: "host"}

    def test_unreferenced_closed_sessions_can_be_removed(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        first, second = scenario.put(queue, 2)
        host = scenario.session("host")
        scenario.start(group, first, session=host)
        scenario.reopen()
        names, sessions = ["acked", "open", "here", "back"], []
        for number, name in enumerate(names):
            sessions.append(scenario.do(OpenSession(name, STARTED, bytes([number]))).id)
        acked, opened, here, back = sessions
        third = scenario.put(queue)[0]
        scenario.start(group, second, session=acked)
        scenario.start(group, third, session=opened)
        scenario.do(CloseSession(acked))
        scenario.do(CloseSession(opened))
        assert scenario.store.closed_sessions() == {host, acked, opened}
        assert scenario.store.named_sessions() == {host, acked, opened}
        scenario.ack(group, second)
        assert scenario.store.named_sessions() == {host, opened}
        assert scenario.do(RemoveSessions([acked, here, back, 12_345])).removed == 1
        scenario.reopen()
        assert scenario.store.closed_sessions() == {host, opened}
        assert set(scenario.store.session_names([host, *sessions])) == {host, opened, here, back}

    def test_session_from_an_earlier_epoch_is_kept_on_close(self, scenario: Scenario) -> None:
        session = scenario.do(OpenSession("client", STARTED, TOKEN)).id
        scenario.reopen()
        assert again(scenario)[0] == session
        scenario.do(CloseSession(session))
        assert scenario.store.session_names([session]) == {session: "again"}
        assert scenario.store.find_sessions([TOKEN]) == {}

    def test_old_tokens_expire(self, scenario: Scenario) -> None:
        old = scenario.do(OpenSession("old", STARTED, TOKEN)).id
        later = STARTED + SESSION_TTL_MS
        for epoch in range(3):
            scenario.do(OpenSession("new", later + 1, bytes([epoch])))
            if epoch < 2:
                scenario.reopen()
        assert again(scenario, now=later)[0] != old

    def test_tokens_of_the_last_host_are_kept_however_old(self, scenario: Scenario) -> None:
        old = scenario.do(OpenSession("old", STARTED, TOKEN)).id
        scenario.reopen()
        scenario.do(OpenSession("new", STARTED + 2 * SESSION_TTL_MS, bytes(16)))
        assert again(scenario)[0] == old

    def test_recent_tokens_survive_many_epochs(self, scenario: Scenario) -> None:
        old = scenario.do(OpenSession("old", STARTED, TOKEN)).id
        for epoch in range(4):
            scenario.reopen()
            scenario.do(OpenSession("new", STARTED + SESSION_TTL_MS, bytes([epoch])))
        assert again(scenario)[0] == old

    def test_sessions_are_found_by_their_tokens(self, scenario: Scenario) -> None:
        first = scenario.do(OpenSession("a", STARTED, TOKEN)).id
        second = scenario.do(OpenSession("b", STARTED, bytes(16))).id
        scenario.session("host")
        scenario.do(CloseSession(second))
        scenario.reopen()
        assert scenario.store.find_sessions([TOKEN, bytes(16), b"x"]) == {TOKEN: first}

    def test_reissue_assigns_new_counters(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        first, second, third = scenario.put(queue, 3)
        scenario.start(group, first, second, third)
        scenario.do(Fail(group, third, 1, ENDED, Outcome.FAILED, RETRY_AT))
        scenario.reopen()
        epoch = scenario.store.epoch
        scenario.do(
            Reissue([(first, group, 1, 71), (second, group, 2, 72), (third, group, 1, 73)])
        )
        seqs = [first, second, third]
        assert scenario.store.open_deliveries(group, seqs) == {first: 71}
        latest = scenario.store.latest(group, first)
        assert latest is not None
        assert (latest.epoch, latest.attempt, latest.ended) == (epoch, 1, None)
        other = scenario.store.latest(group, second)
        assert other is not None
        assert other.epoch == epoch - 1
