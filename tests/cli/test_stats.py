"""`embedq peek`, `queues` and `stats`, with and without a running host."""

from embedq.broker.host import open_engine
from embedq.message import ErrorInfo, draft
from embedq.policy import QueuePolicy


def group_of(report, queue="q", group="default"):
    (found,) = (q for q in report["queues"] if q["name"] == queue)
    return next(g for g in found["groups"] if g["name"] == group)


def test_peek_shows_messages_in_put_order_without_taking_them(embedq):
    embedq.ok("put", "q", "\n".join(f"m{n}" for n in range(12)), "--lines")
    first = embedq.json("peek", "q")["messages"]
    assert [message["body"] for message in first] == [f"m{n}" for n in range(10)]
    rest = embedq.json("peek", "q", "--after", first[-1]["id"], "--count", "5")["messages"]
    assert [message["body"] for message in rest] == ["m10", "m11"]
    assert embedq.json("queues")["queues"][0]["length"] == 12


def test_peek_escapes_bodies_and_truncates_them_unless_full(embedq):
    embedq.ok("put", "q", "-", stdin=b"\x1b[2J" + b"x" * 500)
    shown = embedq.ok("peek", "q")
    assert "\x1b" not in shown
    assert "\\x1b[2Jxxx" in shown
    assert "x" * 500 not in shown
    assert "x" * 500 in embedq.ok("peek", "q", "--full")


def test_an_id_of_another_store_is_refused(embedq):
    embedq.ok("put", "q", "x")
    code, error = embedq.error("peek", "q", "--after", "0" * 32)
    assert (code, error["code"]) == (1, "unknown_message")


def test_unknown_queue_error_lists_existing_queues(embedq):
    embedq.ok("put", "orders", "x")
    for command in ("peek", "stats", "get", "pause"):
        code, error = embedq.error(command, "order")
        assert (code, error["code"]) == (1, "queue_not_found")
        assert "'orders'" in error["hint"]


def test_counts_after_a_clean_shutdown(embedq):
    with open_engine(embedq.db) as engine:
        queue = engine.queue("q")
        group = engine.group(queue)
        engine.put_many(queue, [b"x"] * 20)
        now = engine.now_ms()
        engine.put_drafts(queue, [draft(b"y", available_at_ms=now + 100_000)] * 3)
        engine.ack(*engine.claim(group, 4))
        engine.reject(engine.claim(group, 1)[0])
        engine.fail(engine.claim(group, 1)[0], delay_s=50)
    report = embedq.json("stats")
    assert report["exact"] is True
    assert report["host"] is None
    assert report["queues"][0]["dead"] == 1
    assert report["queues"][0]["stored"] == 18
    found = group_of(report)
    assert found["waiting"] == 18
    assert found["delayed"] == 4
    assert found["leased"] == found["interrupted"] == 0


def test_counts_with_a_running_host(embedq):
    with open_engine(embedq.db, maintenance=False) as engine:
        queue = engine.queue("q")
        group = engine.group(queue)
        engine.put_many(queue, [b"x"] * 10)
        held = engine.claim(group, 3)
        engine.reject(held.pop())
        report = embedq.json("stats")
        assert report["exact"] is True
        assert report["host"]["pid"] > 0
        found = group_of(report)
        assert (found["leased"], found["waiting"]) == (2, 7)
        assert report["queues"][0]["dead"] == 1
        text = embedq.ok("stats", "q")
        assert f"process {report['host']['pid']}" in text
        engine.release(held)


def test_length_excludes_retained_messages(embedq):
    with open_engine(embedq.db) as engine:
        queue = engine.queue("q", QueuePolicy(retain_ms=1_000_000))
        groups = [engine.group(queue, name, start="beginning") for name in ("a", "b")]
        engine.put_many(queue, [b"x"] * 5)
        engine.ack(*engine.claim(groups[0], 4))
        engine.ack(*engine.claim(groups[1], 2))
    report = embedq.json("queues")["queues"][0]
    assert (report["stored"], report["length"]) == (5, 3)
    assert [g["waiting"] for g in report["groups"]] == [1, 3]


def test_queue_without_groups_is_shown(embedq):
    embedq.ok("put", "q", "x")
    report = embedq.json("queues")["queues"][0]
    assert report["groups"] == []
    assert report["oldest_s"] is not None
    assert "–" in embedq.ok("stats")


def test_queue_names_are_escaped(embedq):
    embedq.ok("put", "\u202eq", "x")
    assert "\\u202eq" in embedq.ok("queues")
    assert "\\u202eq" in embedq.ok("stats")


def test_missing_database_exits_2_and_is_not_created(embedq):
    for command in (["queues"], ["get", "q"], ["doctor"], ["check"], ["purge", "q", "--yes"]):
        code, error = embedq.error(*command)
        assert code == 2, command
        assert str(embedq.db) in error["message"]
    assert not embedq.db.exists()


def test_foreign_file_exits_6(embedq):
    embedq.db.write_bytes(b"just a text, and longer than a header " * 100)
    embedq.db.chmod(0o600)
    for command in (["queues"], ["get", "q"], ["put", "q", "x"], ["doctor"]):
        assert embedq.error(*command)[0] == 6, command


def test_stranded_messages_are_reported(embedq):
    embedq.ok("put", "q", "a\nb", "--lines")
    with open_engine(embedq.db) as engine:
        engine.group(engine.queue("q"), "late", start="end")
        engine.pause(engine.queue("q"))
    assert embedq.json("queues")["queues"][0]["stranded"] == 2
    assert "paused, 2 stranded" in embedq.ok("queues")
    assert "paused, 2 stranded" in embedq.ok("stats")
    assert "2 stranded messages" in embedq.ok("doctor")


def test_peek_shows_attempts_and_the_redacted_last_error(embedq, monkeypatch):
    embedq.ok("put", "q", "fails")
    with open_engine(embedq.db, maintenance=False) as engine:
        group = engine.group(engine.queue("q"))
        for text in ("older", "bad token=abc"):
            (lease,) = engine.claim(group, 1)
            engine.fail(lease, ErrorInfo("ValueError", text))
    embedq.ok("put", "q", "new")
    monkeypatch.setenv("EMBEDQ_REDACT", r"token=\w+")
    found = [(m["attempts"], m["last_error"]) for m in embedq.json("peek", "q")["messages"]]
    assert found == [(2, "ValueError: bad [hidden]"), (0, None)]
    assert "ValueError: bad [hidden]" in embedq.ok("peek", "q")


def test_stats_shows_dead_letters_per_group_even_after_the_group_is_deleted(embedq):
    def dead_column():
        head, *rows = embedq.ok("stats").partition("\n\n")[0].splitlines()
        return [row[head.index("DEAD") :][:4].strip() for row in rows]

    embedq.dead_letter("q", b"a", b"b")
    embedq("get", "q", "--group", "other")
    assert [group["dead"] for group in embedq.json("stats")["queues"][0]["groups"]] == [2, 0]
    assert dead_column() == ["2", "0"]
    embedq.ok("delete", "q", "--group", "default", "--yes")
    assert dead_column() == ["0", "2"]


def test_peek_after_accepts_an_id_or_a_number(embedq):
    first, _ = embedq.lines("put", "q", "a\nb", "--lines")
    for after in (first["id"].upper(), str(first["seq"])):
        assert [m["body"] for m in embedq.json("peek", "q", "--after", after)["messages"]] == ["b"]
