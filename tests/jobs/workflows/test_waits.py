"""`gather`, `wait_for` and `sleep` in the sandbox's virtual time."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from datetime import date, timedelta
from typing import Literal, NewType

import pytest

import embedq
from embedq import (
    LIMITS,
    Broker,
    InvalidName,
    InvalidOption,
    InvalidPayload,
    JobFailed,
    JobNotFound,
    LimitExceeded,
    RetryPolicy,
    UsageError,
    gather,
    sleep,
    step,
    wait_for,
)
from embedq.storage.read import workflows
from embedq.testing import Sandbox
from tests.jobs.workflows.journals import gather_in_two_runs

ONCE = RetryPolicy(max_attempts=1)
with_transaction = None
jobs = {}


@dataclass
class Approval:
    by: str
    on: date


def next_day(day: date) -> date:
    return day + timedelta(1)


def invert(n: int) -> float:
    return 1 / n


def test_results_are_typed_and_in_call_order_across_queues(app, box):
    shift, inverse = app.job(next_day, queue="a"), app.job(invert, queue="b")
    seen = []

    @app.job(queue="a", retry=ONCE)
    def parent():
        calls = [shift.using(delay="1h").call(date(2030, 1, 1)), inverse.call(4)]
        seen.append(gather("mixed", [*calls, shift.using(priority=9).call(date(2030, 2, 1))]))

    handle = parent.enqueue()
    handle.result()
    assert seen == [[date(2030, 1, 2), 0.25, date(2030, 2, 2)]]
    assert (len(box.calls(shift)), len(box.calls(inverse))) == (2, 1)
    own = [(each.number, each.outcome) for each in box.attempts if each.id == handle.id]
    assert own == [(1, "suspended"), (1, "acked")]


def test_status_shows_the_wait_the_parent_and_the_progress(app, box):
    child = app.job(invert, retry=ONCE)
    calls = [child.call(1), child.call(0), child.using(delay="1h").call(2)]
    handle = app.job(lambda: gather("all", calls, timeout="2h"), name="parent").enqueue()
    box.run_until_idle()
    status = handle.status()
    assert (status.state, status.attempts, status.finished) == ("suspended", 1, False)
    wait = status.waiting_for
    assert (wait.name, wait.kind, wait.started_at) == ("all", "gather", box.now)
    assert wait.deadline == status.run_at == box.now + timedelta(hours=2)
    assert wait.children == status.children
    assert status.children.to_dict() == {"total": 3, "succeeded": 1, "failed": 1}
    assert [each.id for each in app.jobs.list(state="suspended")] == [handle.id]
    assert [each.id for each in app.jobs.search(state="suspended").jobs] == [handle.id]
    assert {each.parent_id for each in app.jobs.list(name=child.name)} == {handle.id}
    group = app.queue("parent").stats().group("default")
    assert (group.waiting, group.delayed, group.suspended, group.leased) == (1, 1, 1, 0)
    assert not handle.run_now()
    box.advance("1h")
    assert handle.status().waiting_for is None
    assert [each.name for each in handle.status().steps] == ["all"]
    assert app.queue("parent").stats().group("default").suspended == 0


def test_failed_child_fails_the_parent_without_retries(app, box):
    child = app.job(invert, retry=ONCE)
    handle = app.job(lambda: gather("all", map(child.call, (1, 0))), name="parent").enqueue()
    with pytest.raises(JobFailed, match="ZeroDivisionError") as raised:
        handle.result()
    assert raised.value.details["error_type"] == "embedq.errors.JobFailed"
    assert handle.status().attempts == 1


def test_return_exceptions(app, box):
    child, seen = app.job(invert, retry=ONCE), []

    @app.job
    def parent():
        seen.extend(gather("all", map(child.call, (1, 0, 2)), return_exceptions=True))

    parent.enqueue().result()
    assert (seen[0], seen[2]) == (1.0, 0.5)
    assert seen[1].details["error_type"] == "ZeroDivisionError"
    assert app.get_job(seen[1].details["id"]).status().args == [0]


def test_results_outlive_the_children_and_expire_with_the_parent(app, box):
    child = app.job(invert, result_ttl="1s")

    @app.job(result_ttl="1h")
    def parent():
        first = gather("all", [child.call(2)])
        sleep("week", "7d")
        return first, wait_for("go")

    handle = parent.enqueue()
    handle.signal("go", 1)
    assert handle.result() == ([0.5], 1)
    box.advance("2h")
    for table in ("job_wait", "job_child", "job_signal"):
        assert (
            app.backend.reader.read(
                lambda db, t: db.execute(t).fetchall(), f"SELECT * FROM {table}"
            )
            == []
        )


def test_results_are_read_in_pages(app, box, monkeypatch):
    monkeypatch.setattr(workflows, "_PAGE_BYTES", 30)
    child = app.job(lambda n: "é" * (100 // n), name="child", retry=ONCE)
    numbers = [50, 1, 20, 0, 25, 100, 0, 2]

    @app.job
    def parent():
        results = gather("all", map(child.call, numbers), return_exceptions=True)
        return [each if isinstance(each, str) else None for each in results]

    assert parent.enqueue().result() == ["é" * (100 // n) if n else None for n in numbers]


def test_workflows_nest(app, box):
    @app.job
    def fib(n: int) -> int:
        return n if n < 2 else sum(gather("parts", [fib.call(n - 1), fib.call(n - 2)]))

    assert (fib.enqueue(6).result(), len(box.calls(fib))) == (8, 25)


def test_async_variants(app, box):
    child = app.job(invert)

    @app.job
    async def parent():
        results = await embedq.agather("all", (child.call(n) for n in (1, 2)))
        async with asyncio.TaskGroup() as group:  # wraps the suspension in an exception group
            group.create_task(embedq.asleep("pause", "1d"))
        return results, await embedq.await_for("go", int)

    handle = parent.enqueue()
    box.advance("2d")
    assert asyncio.run(handle.asignal("go", 7))
    assert handle.result() == ([1.0, 0.5], 7)


def test_signal_is_typed_and_kept_until_the_wait(app, box):
    seen = []
    job = app.job(lambda: seen.append(wait_for("ok", Approval)), name="job")
    early, late, value = job.enqueue(), job.enqueue(), Approval("a", date(2030, 1, 1))
    assert early.signal("ok", value)
    assert [each.outcome for each in box.run_until_idle()] == ["acked", "suspended"]
    assert late.signal("other", 1)
    assert box.advance("30d") == []
    assert late.signal("ok", value)
    assert late.signal("ok", value)  # a repetition
    assert not late.signal("ok", replace(value, by="b"))
    late.result()
    assert seen == [value, value]
    assert not late.signal("after")
    box.advance("2d")
    with pytest.raises(JobNotFound):
        late.signal("after")


@pytest.mark.parametrize(
    "kind", [NewType("Id", int), Literal[7], int | None], ids=["new", "literal", "union"]
)
def test_signal_type_can_be_any_annotation(app, box, kind):
    handle = app.job(lambda: wait_for("n", kind), name="job").enqueue()
    handle.signal("n", 7)
    assert handle.result() == 7


def test_deadline_is_stored_once_and_a_late_signal_is_refused(app, box):
    times = []

    @app.job(retry=RetryPolicy(base=60, cap=60))
    def job():
        try:
            return wait_for("ok", timeout="3d")
        except TimeoutError:
            times.append(box.now)
        sleep("pause", "1h")
        return 1 / (embedq.current_job().attempt - 1)

    started, handle = box.now, job.enqueue()
    box.advance("3d")
    assert times == [started + timedelta(3)]
    assert not handle.signal("ok", 5)
    assert (handle.result(), handle.status().attempts) == (1, 2)
    assert box.now <= started + timedelta(3, hours=1, minutes=1)


def test_children_continue_after_a_timeout(app, box):
    child = app.job(invert)
    calls = [child.using(delay="2h").call(1)]
    handle = app.job(lambda: gather("all", calls, timeout="1h"), name="parent").enqueue()
    box.advance("1h")
    assert (handle.status().state, handle.status().error.type) == ("failed", "TimeoutError")
    box.advance("1h")
    assert handle.status().children.succeeded == 1


def test_empty_gather_and_zero_durations_need_no_time(app, box):
    @app.job
    def job():
        sleep("none", 0)
        with contextlib.suppress(TimeoutError):
            wait_for("poll", timeout=0)
        return gather("nothing", [])

    handle = job.enqueue()
    box.run_until_idle()
    assert handle.result(0) == []


def test_what_handlers_finally_blocks_and_hooks_see(app, box):
    seen = []

    @app.around_handler
    def hook():
        yield
        seen.append("hook")

    @app.job
    def job():
        step("once", seen.append, "step")
        try:
            sleep("pause", "1h")
        except Exception:  # noqa: BLE001
            seen.append("except")
        finally:
            seen.append(("finally", handle.status().state))
        seen.append("end")

    handle = job.enqueue()
    handle.result()
    running = ("finally", "running")
    assert seen == ["step", running, "hook", running, "end", "hook"]


def test_catching_the_suspension_does_not_skip_the_wait(app, box):
    seen = []

    @app.job
    def job():
        with contextlib.suppress(BaseException):
            wait_for("ok")
        with contextlib.suppress(BaseException):
            step("publish", seen.append, 1)

    handle = job.enqueue()
    box.run_until_idle()
    assert (handle.status().state, seen) == ("suspended", [])


def test_suspension_keeps_the_unique_key_and_frees_the_concurrency_slot(app, box):
    job = app.job(lambda n: wait_for("ok"), name="job", concurrency_per_key=1, limit_key=bool)
    first, second = job.using(unique_key="k").enqueue(1), job.enqueue(2)
    box.run_until_idle()
    assert [each.status().state for each in (first, second)] == ["suspended"] * 2
    assert job.using(unique_key="k").enqueue(1).id == first.id


def test_suspension_keeps_the_ordering_key(app, box):
    job = app.job(lambda: wait_for("ok"), name="job").using(ordering_key="k")
    first = job.enqueue()
    box.run_until_idle()
    second, third = job.enqueue(), job.enqueue()
    box.run_until_idle()
    assert second.status().state == "queued"
    first.signal("ok")
    box.run_until_idle()
    states = [each.status().state for each in (first, second, third)]
    assert states == ["succeeded", "suspended", "queued"]
    second.cancel()
    box.run_until_idle()
    assert third.status().state == "suspended"


def test_resumed_job_keeps_its_priority(app, box):
    order = []
    job = app.job(lambda n: order.append((n, wait_for("ok"))[0]), name="job")
    low, high = job.enqueue(0), job.using(priority=5).enqueue(5)
    box.run_until_idle()
    for handle in (low, job.using(priority=3).enqueue(3), high):
        handle.signal("ok")
    box.run_until_idle()
    assert order == [5, 3, 0]


def test_crash_after_a_suspension_does_not_repeat_the_children(app, box):
    child = app.job(invert)
    handle = app.job(lambda: gather("all", [child.call(1)]), name="parent").enqueue()
    box.crash("parent")
    assert (handle.result(), len(box.calls(child)), handle.status().attempts) == ([1.0], 1, 1)


@pytest.mark.parametrize("option", ["unique_key", "dedup_key", "ordering_key"])
def test_child_with_the_key_of_an_ancestor_is_refused(app, box, option):
    @app.job
    def job(depth: int):
        call = job.using(**{option: "k"}).call(2) if depth else job.call(1)
        return gather("child", [call])

    with pytest.raises(JobFailed, match="would wait forever"):
        job.using(**{option: "k"}).enqueue(0).result()
    assert len(box.calls(job)) == 2


def test_changed_calls_are_reported(app, box):
    child, todo = app.job(lambda: todo.pop(0), name="child"), [1, 2]
    handle = app.job(lambda: gather("all", [child.call() for _ in todo]), name="parent").enqueue()
    with pytest.raises(JobFailed, match="a gather of 0 calls, but it was a gather of 2 calls"):
        handle.result()


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ([(1,), (2,)], [(2,), (1,)]),
        ([("a.csv",)], [("b.csv",)]),
        ([(1, 2)], [(2, 1)]),
        ([(1, 23)], [(12, 3)]),
        ([([1, 2],), ([3],)], [([1],), ([2, 3],)]),
    ],
    ids=["order", "value", "swapped", "boundary", "batches"],
)
def test_results_are_not_returned_for_other_arguments(app, box, first, second):
    child = app.job(lambda *args: args, name="child")
    handle = gather_in_two_runs(app, *([child.call(*a) for a in run] for run in (first, second)))
    with pytest.raises(JobFailed, match="other arguments or in another order"):
        handle.result()
    assert (handle.status().attempts, len(box.calls(child))) == (1, len(first))


def test_results_are_not_returned_for_other_jobs(app, box):
    calls = [app.job(lambda: 1, name=name).call() for name in "ab"]
    with pytest.raises(JobFailed, match="in another order"):
        gather_in_two_runs(app, calls, calls[::-1]).result()


@pytest.mark.parametrize("change", ["set order", "key order", "new parameter", "renamed job"])
def test_equivalent_calls_get_the_stored_results(app, box, change):
    child, renamed = (app.job(lambda value, new=0: 7, name=name) for name in ("child", "renamed"))
    first, second = {
        "set order": (child.call(["a", "b"]), child.call(["b", "a"])),
        "key order": (child.call({"a": 1, "b": 2}), child.call({"b": 2, "a": 1})),
        "new parameter": (child.call(1), child.call(1, new=1)),
        "renamed job": (child.call(1), renamed.call(1)),
    }[change]
    assert gather_in_two_runs(app, [first], [second]).result() == [7]


@dataclass
class Chunk:
    texts: list[str]
    tags: set[str]


@pytest.mark.parametrize(
    "shape",
    [list, lambda texts: {"all": [[], texts]}, lambda texts: Chunk(texts, set())],
    ids=["list", "nested", "record"],
)
def test_list_of_results_is_not_returned_for_a_list_in_another_order(app, box, shape):
    def child(value):
        return {"sizes": [1, 2]}

    child.__annotations__["value"] = type(shape([]))
    call = app.job(child).call
    handle = gather_in_two_runs(app, [call(shape(["a", "bb"]))], [call(shape(["bb", "a"]))])
    with pytest.raises(JobFailed, match="items are in another order"):
        handle.result()
    app.jobs.redrive([handle.id], accept_changes=True)
    assert handle.result() == [{"sizes": [1, 2]}]


@pytest.mark.parametrize(
    ("annotation", "result", "state"),
    [
        (tuple[int, int], (2, 0), "succeeded"),
        (list[int], [1, 2, 3], "succeeded"),
        (None, None, "succeeded"),
        (tuple[int, ...], (1, 2), "failed"),
    ],
)
def test_order_counts_only_if_the_own_result_can_match_it(app, box, annotation, result, state):
    def child(names: list[str]):
        return result

    child.__annotations__["return"] = annotation
    call, sibling = app.job(child).call, app.job(lambda: [1, 2], name="sibling").call()
    handle = gather_in_two_runs(app, [call(["a", "b"]), sibling], [call(["b", "a"]), sibling])
    box.run_until_idle()
    assert handle.status().state == state


def test_order_of_a_set_is_ignored_although_the_parameter_is_a_list(app, box):
    @app.job
    def child(ids: list[int]):
        return sorted(ids)

    first, second = child.call({0, 8}), child.call({8, 0})
    assert first.body != second.body
    assert gather_in_two_runs(app, [first], [second]).result() == [[0, 8]]


def test_accepted_order_applies_to_runs_after_one_with_the_stored_order(app, box):
    orders = iter([[1, 2], [2, 1], [1, 2], [2, 1]])
    child = app.job(lambda ids: sorted(ids), name="child")  # noqa: PLW0108

    @app.job
    def parent():
        gather("all", [child.call(next(orders))])
        sleep("pause", "1s")

    handle = parent.enqueue()
    box.advance("1m")
    assert handle.status().state == "failed"
    app.jobs.redrive([handle.id], accept_changes=True)
    box.advance("1m")
    assert handle.status().state == "succeeded"


def test_order_of_sets_and_keys_is_ignored_although_the_result_is_a_list(app, box):
    @app.job
    def child(tags: set[int], chunks: dict[str, Chunk], ids: dict[str, set[int]]):
        return [1, 2]

    chunks = {"a": Chunk(["x", "y"], {"z"}), "b": Chunk([], set())}
    first = child.call({0, 8}, chunks, {"a": {0, 8}})
    second = child.call({8, 0}, dict(reversed(chunks.items())), {"a": {8, 0}})
    assert first.body.count(b"[0,8]") == second.body.count(b"[8,0]") == 2
    assert gather_in_two_runs(app, [first], [second]).result() == [[1, 2]]


def test_job_with_changed_calls_is_repaired_by_a_new_gather_name(app, box):
    child, names, numbers = app.job(invert), ["all"], [4, 2, 1]
    job = app.job(lambda: gather(names[0], [child.call(numbers.pop())]), name="parent")
    handle = job.enqueue()
    with pytest.raises(JobFailed, match="rename the step"):
        handle.result()
    names[0], numbers[:] = "all-2", [4, 4]
    app.jobs.redrive([handle.id])
    assert handle.result() == [0.25]


@pytest.mark.parametrize("convert", [lambda delta: delta, timedelta.total_seconds])
def test_duration_that_is_computed_from_a_time_can_become_negative(app, box, convert):
    start = box.now

    @app.job(retry=ONCE)
    def job():
        sleep("until", convert(start + timedelta(1) - box.now))
        with contextlib.suppress(TimeoutError):
            wait_for("ok", timeout=convert(start + timedelta(2) - box.now))
        sleep("more", "1d")

    job.enqueue().result()
    assert box.now == start + timedelta(3)


def test_error_of_a_gather_names_the_job_to_redrive(app, box):
    child = app.job(invert, retry=ONCE)
    handle = app.job(lambda: gather("all", map(child.call, (0, 1, 0))), name="parent").enqueue()
    box.run_until_idle()
    hint = handle.status().error.traceback.rpartition("hint: ")[2]
    assert "2 of 3 calls of gather 'all'" in hint
    assert f"`broker.jobs.redrive([{handle.id!r}])`" in hint


def in_a_thread():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(sleep, "pause", 1).result()


def repeated_signal():
    for _ in range(2):
        wait_for("ok")


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (in_a_thread, "the job's own thread"),
        (repeated_signal, "one value per signal name"),
        (lambda: gather("g", [jobs["child"].enqueue(1)]), "already enqueued"),
        (lambda: sleep("s", "400d"), "at most 365 days"),
    ],
    ids=["thread", "signal", "enqueue", "duration"],
)
def test_error_explains_a_common_mistake(app, box, mistake, text):
    jobs["child"] = app.job(invert)
    handle = app.job(mistake, name="job", retry=ONCE).enqueue()
    handle.signal("ok")
    box.run_until_idle()
    assert text in handle.status().error.message


def test_enqueue_instead_of_call_is_not_repeated_by_retries(app, box):
    child = app.job(invert)
    with pytest.raises(JobFailed):
        app.job(lambda: gather("g", [child.enqueue(1)]), name="parent").enqueue().result()
    assert len(box.calls(child)) == 1


def test_sandbox_names_the_signal_that_a_job_waits_for(app, box):
    child = app.job(lambda: wait_for("approved"), name="child")
    with pytest.raises(UsageError, match="job 'child' waits for the signal 'approved'"):
        app.job(lambda: gather("g", [child.call()]), name="root").enqueue().result()


@pytest.mark.parametrize(
    ("misuse", "error"),
    [
        (lambda: gather("g", 5), InvalidOption),
        (lambda: gather("g", [print]), InvalidOption),
        (lambda: gather("g", [], timeout="soon"), InvalidOption),
        (lambda: gather([], []), InvalidName),
        (lambda: gather("g", [Broker(":memory:").job(invert).call(1)]), InvalidOption),
        (lambda: gather("g", [with_transaction.call(1)]), InvalidOption),
        (lambda: wait_for("w", 30), InvalidOption),
        (lambda: wait_for("w", "3d"), InvalidOption),
        (lambda: wait_for("w", asyncio.Lock), InvalidOption),
        (lambda: sleep("s", "-1s"), InvalidOption),
        (lambda: sleep("s", "1000d"), InvalidOption),
        (lambda: step("s", int) or sleep("s", 1), UsageError),
    ],
    ids=map(str, range(12)),
)
def test_invalid_arguments(app, box, misuse, error):
    global with_transaction  # noqa: PLW0603
    with_transaction = app.job(invert).using(transaction=object())
    app.job(misuse, name="job", retry=ONCE).enqueue()
    (attempt,) = box.run_until_idle()
    assert type(attempt.error) is error


def test_waits_need_a_running_job():
    for wait in (lambda: gather("g", []), lambda: wait_for("w"), lambda: sleep("s", 1)):
        with pytest.raises(UsageError, match="not running a job"):
            wait()


def test_child_call_may_have_exactly_body_bytes(path):
    app = Broker(path, limits=replace(LIMITS, body_bytes=1024))
    child = app.job(lambda text: None, name="child")
    parent = app.job(lambda n: gather("all", [child.call("x" * n)]), name="parent")
    with Sandbox():
        longest = 1024 - len(child.call("").body)
        assert parent.enqueue(longest).result() == [None]
        with pytest.raises(JobFailed, match="body_bytes"):
            parent.enqueue(longest + 1).result()


def test_limits(path):
    limits = replace(LIMITS, gather_children=3, signal_bytes=10, batch_bytes=1000)
    app = Broker(path, limits=limits)
    child = app.job(lambda text: None, name="child")
    endless = app.job(lambda: gather("all", iter(lambda: child.call(""), None)), name="endless")
    sized = app.job(lambda n: gather("all", [child.call("x" * n)] * 3), name="sized")
    with Sandbox() as box:
        for handle, limit in (
            (endless.enqueue(), "gather_children"),
            (sized.enqueue(400), "batch_bytes"),
        ):
            with pytest.raises(JobFailed, match=limit):
                handle.result()
        assert box.calls(child) == []
        handle = sized.enqueue(1)
        with pytest.raises(LimitExceeded, match="signal_bytes=10"):
            handle.signal("ok", "x" * 9)
        with pytest.raises(InvalidPayload):
            handle.signal("ok", object())
        with pytest.raises(InvalidName):
            handle.signal("")
        assert handle.result() == [None] * 3


@pytest.mark.parametrize("function", ["gather", "first", "agather", "afirst"])
def test_calls_are_refused_at_the_one_that_exceeds_the_size_limit(path, function):
    app = Broker(path, limits=replace(LIMITS, batch_bytes=1000))
    child, numbers = app.job(lambda text: None, name="child"), iter(range(100))

    def wait():
        return getattr(embedq, function)("all", calls=(child.call("x" * 400) for _ in numbers))

    async def async_wait():
        return await wait()

    parent = app.job(async_wait if function.startswith("a") else wait, name="parent")
    with Sandbox() as box:
        with pytest.raises(JobFailed, match="batch_bytes"):
            parent.enqueue().result()
        assert box.calls(child) == []
    assert next(numbers) == 3


@pytest.mark.parametrize("is_async", [False, True])
def test_stored_gather_is_replayed_although_its_calls_have_grown_beyond_the_limit(path, is_async):
    app = Broker(path, limits=replace(LIMITS, batch_bytes=1000))
    child, added = app.job(lambda number, text="": number, name="child"), {}

    def calls():
        return (child.call(number, **added) for number in range(5))

    def parent():
        results = gather("all", calls())
        wait_for("deployed")
        return results

    async def async_parent():
        results = await embedq.agather("all", calls())
        await embedq.await_for("deployed")
        return results

    job = app.job(async_parent if is_async else parent, name="parent")
    with Sandbox() as box:
        handle = job.enqueue()
        box.run_until_idle()
        added["text"] = "x" * 400
        handle.signal("deployed")
        assert handle.result() == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(("queue", "warnings"), [("shared-for-warning", 1), ("other", 0)])
def test_result_in_a_job_warns_once_if_it_can_deadlock(app, box, caplog, queue, warnings):
    child = app.job(invert, queue=queue)

    @app.job(queue="shared-for-warning")
    def parent():
        for _ in range(2):
            child.enqueue(1).result()

    parent.enqueue().result()
    assert sum("embedq.gather()" in text for text in caplog.messages) == warnings


def test_suspension_is_logged_as_an_outcome(app, box, caplog):
    caplog.set_level("INFO", "embedq.jobs")
    app.job(lambda: sleep("pause", "1h"), name="job").enqueue().result()
    assert [each.split(" after ")[0] for each in caplog.messages] == [
        "job job was suspended",
        "job job succeeded",
    ]
