"""Declaration of queues and groups."""

from __future__ import annotations

from pathlib import Path

import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.queues.registry import DeclareGroupTask, DeclareQueueTask
from embedq.errors import GroupNotFound, InvalidName, InvalidOption, QueueNotFound, StoreBusy
from embedq.policy import QueuePolicy

FEW = QueuePolicy(max_attempts=2)


def commits(engine: Engine) -> int:
    return engine.writer.commits


def test_redeclaring_a_queue_commits_nothing(engine: Engine) -> None:
    queue = engine.queue("orders")
    before = commits(engine)
    assert engine.queue("orders") is queue
    assert engine.queue("orders", QueuePolicy()) is queue
    assert engine.existing_queue("orders") is queue
    assert commits(engine) == before


def test_the_last_policy_that_is_given_wins_and_is_kept(path: Path) -> None:
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("orders", FEW)
        assert engine.queue("orders", QueuePolicy(retain_ms=5)) is queue
        assert engine.queue("orders").policy == QueuePolicy(retain_ms=5)
    with open_engine(path, maintenance=False) as engine:
        assert engine.queue("orders").policy == QueuePolicy(retain_ms=5)


def test_settings_changed_event_lists_the_changes(engine: Engine) -> None:
    reported: list[str] = []
    engine.events.on("*", lambda notice: reported.append(notice.text))
    engine.queue("orders", FEW)
    engine.queue("orders", FEW.changed(retain_ms=1000, max_attempts=9))
    assert engine.events.flush()
    created, changed = reported
    assert created == "queue 'orders' was created"
    assert "'orders'" in changed
    assert changed.endswith("max_attempts 2 -> 9, retain_ms None -> 1000")


def test_declaration_without_a_policy_keeps_a_concurrent_policy(engine: Engine) -> None:
    """Both find the queue missing; the one without a policy comes second."""
    second = DeclareQueueTask(engine, "orders", None)
    engine.queue("orders", FEW)
    before = commits(engine)
    engine.writer.run(second)
    assert engine.queue("orders").policy == FEW
    assert commits(engine) == before + 1  # an empty one
    assert engine.store.catalogue()[0][0].policy == FEW


def test_of_two_policies_given_at_once_the_later_one_wins(engine: Engine) -> None:
    second = DeclareQueueTask(engine, "orders", QueuePolicy(max_attempts=7))
    queue = engine.queue("orders", FEW)
    engine.writer.run(second)
    assert queue.policy.max_attempts == 7
    assert engine.existing_queue("orders") is queue


@pytest.mark.parametrize("name", ["", "a\nb", "x" * 256])
def test_a_bad_name_creates_nothing(engine: Engine, name: str) -> None:
    with pytest.raises(InvalidName):
        engine.queue(name)
    queue = engine.queue("orders")
    with pytest.raises(InvalidName):
        engine.group(queue, name)
    assert list(engine.queues) == ["orders"]
    assert queue.groups == []


def test_a_queue_that_could_not_be_stored_does_not_exist(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def busy(_batch: object) -> None:
        raise StoreBusy("database is locked")

    with monkeypatch.context() as patched:
        patched.setattr(engine.store, "commit", busy)
        with pytest.raises(StoreBusy):
            engine.queue("orders")
    assert engine.queues == {}
    assert engine.queue("orders").id > 0


def test_missing_queue_or_group_is_named_in_the_error(engine: Engine) -> None:
    with pytest.raises(QueueNotFound, match="'lost'") as caught:
        engine.existing_queue("lost")
    assert "declare" in str(caught.value)
    queue = engine.queue("orders")
    with pytest.raises(GroupNotFound, match="'audit'"):
        engine.existing_group(queue, "audit")


def claimed(engine: Engine, queue, name: str, start: str) -> list[int]:
    return [lease.seq for lease in engine.claim(engine.group(queue, name, start), 10)]


@pytest.mark.parametrize(
    ("start", "first", "later"),
    [("auto", [1, 2], [1, 2]), ("beginning", [1, 2], [1, 2]), ("end", [], [])],
)
def test_group_start_position(
    engine: Engine, start: str, first: list[int], later: list[int]
) -> None:
    queue = engine.queue("orders")
    engine.put_many(queue, [b"body"] * 2)
    assert claimed(engine, queue, "first", start) == first
    assert claimed(engine, queue, "second", start) == later
    (third,) = engine.put_many(queue, [b"body"])
    assert claimed(engine, queue, "first", start) == [third]
    assert claimed(engine, queue, "second", start) == [third]


def test_group_at_the_end_has_settled_earlier_messages(path: Path) -> None:
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("orders")
        engine.put_many(queue, [b"body"] * 3)
        group = engine.group(queue, "late", "end")
        assert (group.settled, group.waiting, group.floor) == (3, 0, 3)
    with open_engine(path, maintenance=False) as engine:
        group = engine.group(engine.queue("orders"), "late")
        assert (group.settled, group.waiting, group.floor) == (3, 0, 3)


def test_end_position_is_determined_at_commit(engine: Engine) -> None:
    queue = engine.queue("orders")
    task = DeclareGroupTask(engine, queue, "late", "end")
    engine.put_many(queue, [b"body"] * 2)  # after the call, before its commit
    engine.writer.run(task)
    assert engine.claim(engine.existing_group(queue, "late"), 9) == []


def test_concurrent_declarations_create_one_group(engine: Engine) -> None:
    queue = engine.queue("orders")
    second = DeclareGroupTask(engine, queue, "default", "auto")
    group = engine.group(queue)
    engine.writer.run(second)
    assert queue.groups == [group]


def test_redeclaring_a_group_ignores_start(engine: Engine) -> None:
    queue = engine.queue("orders")
    group = engine.group(queue, "audit", "beginning")
    before = commits(engine)
    assert engine.group(queue, "audit", "end") is group
    assert commits(engine) == before


def test_an_unknown_start_is_refused(engine: Engine) -> None:
    queue = engine.queue("orders")
    with pytest.raises(InvalidOption, match="'middle'"):
        engine.group(queue, start="middle")
    assert queue.groups == []


def test_groups_can_be_iterated_while_queues_are_declared(engine: Engine) -> None:
    for name in ("a", "b"):
        engine.group(engine.queue(name))
    seen = []
    for group in engine.groups():
        seen.append((group.queue.name, group.name))
        engine.group(engine.queue(f"{group.queue.name}, too"))
        if len(group.queue.groups) == 1:
            engine.group(group.queue, "another")
    assert seen == [("a", "default"), ("b", "default")]


def test_paused_queue_only_stops_deliveries(path: Path) -> None:
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        engine.put_many(queue, [b"body"] * 2)
        (lease,) = engine.claim(group)
        engine.pause(queue)
        engine.put(queue, b"body")
        assert engine.claim(group, 9) == []
        engine.ack(lease)
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        assert queue.paused
        assert engine.claim(group, 9) == []
        engine.pause(queue, paused=False)
        assert [lease.seq for lease in engine.claim(group, 9)] == [2, 3]
    with open_engine(path, maintenance=False) as engine:
        assert not engine.queue("orders").paused


@pytest.mark.parametrize(
    ("groups", "reported"),
    [
        ([("late", "end")], [("late", 3)]),
        ([("late", "auto")], []),
        ([("late", "beginning"), ("later", "end")], []),
        ([("late", "end"), ("later", "end")], [("late", 3)]),
    ],
)
def test_stranded_messages_emit_an_event(
    engine: Engine, groups: list[tuple[str, str]], reported: list[tuple[str, int]]
) -> None:
    received: list[tuple[object, object]] = []
    engine.events.on("stranded", lambda n: received.append((n.fields["group"], n.fields["count"])))
    queue = engine.queue("orders")
    engine.put_many(queue, [b"1", b"2", b"3"])
    for name, start in groups:
        engine.group(queue, name, start)
        engine.put(queue, b"for this one")
    engine.events.flush()
    assert received == reported


def test_a_first_group_at_the_end_of_an_empty_queue_strands_nothing(engine: Engine) -> None:
    engine.put(engine.queue("other"), b"x")
    engine.group(engine.queue("orders"), "late", "end")
    assert engine.events.count("stranded") == 0


def test_group_at_the_beginning_receives_stranded_messages(engine: Engine) -> None:
    queue = engine.queue("orders")
    engine.put_many(queue, [b"1", b"2"])
    engine.group(queue, "late", "end")
    assert [
        lease.message.body for lease in engine.claim(engine.group(queue, "all", "beginning"), 9)
    ] == [
        b"1",
        b"2",
    ]
