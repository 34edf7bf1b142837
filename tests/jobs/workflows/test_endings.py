"""Every way in which a child or a parent can end, and redrives."""

import contextlib

import pytest

from embedq import (
    InvalidPayload,
    JobCancelled,
    JobFailed,
    Reject,
    RetryPolicy,
    await_for,
    gather,
    sleep,
    step,
    wait_for,
)
from embedq.testing import Crash
from tests.jobs.workflows.conftest import Service

ONCE = RetryPolicy(max_attempts=1)


def remove_group_beside_another(app, handle):
    name = handle.status().queue
    app.backend.admin.group(name, "other", "end")
    app.backend.admin.remove_group(name, "default")


def recreate_group_at_the_end(app, handle):
    name = handle.status().queue
    app.backend.admin.remove_group(name, "default")
    app.backend.admin.group(name, "default", "end")


def overflow(app, handle):
    queue = app.queue(handle.status().queue, max_length=1, when_full="drop_oldest")
    queue.put(b"newer", delay="300d")


def settle(how):
    def by_id(app, handle):
        backend = app.backend
        seq = backend.ids.decode(handle.id)
        backend.admin.settle_by_id(handle.status().queue, "default", seq, how)

    return by_id


def expire(app, handle):
    backend = app.backend
    backend.admin.set_expiry(handle.status().queue, backend.ids.decode(handle.id), 1)
    backend.maintenance.run_once()


def cancel_message(app, handle):
    app.backend.admin.cancel(handle.status().queue, [app.backend.ids.decode(handle.id)])


#: Ways to end a waiting job, and the `reason` that its parent sees.
ENDINGS = {
    "cancel": (lambda _, handle: handle.cancel(), None),
    "cancel message": (cancel_message, "removed"),
    "expire": (expire, "expired"),
    "overflow": (overflow, "removed"),
    "purge": (lambda app, handle: app.backend.admin.purge(handle.status().queue), "removed"),
    "purge group": (
        lambda app, handle: app.backend.admin.purge(handle.status().queue, "default"),
        "removed",
    ),
    "delete queue": (
        lambda app, handle: app.backend.admin.delete_queue(handle.status().queue),
        "removed",
    ),
    "remove group": (remove_group_beside_another, "removed"),
    "recreate group": (recreate_group_at_the_end, "removed"),
    "ack by id": (settle("ack"), "removed"),
    "reject by id": (settle("reject"), "rejected"),
}
#: Without retention, an ending deletes the message. With it, only a delivery row changes.
CASES = [
    (name, retain)
    for name in ENDINGS
    for retain in (None, "1d")
    if (name, retain) != ("remove group", "1d")  # the message remains for a new group
]


class Family:
    """A suspended parent with one delayed child. `seen` receives the child's outcome."""

    def __init__(self, app, function=lambda: 1, *, delay="1h", **options):
        self.seen = []
        self.job = app.job(function, name="child", **options)
        call = self.job.using(delay=delay).call()

        def parent():
            self.seen.extend(gather("all", [call], return_exceptions=True))

        self.parent = app.job(parent, name="parent", retain=options.get("retain")).enqueue()
        app.holder.runtime.prepare_wait(lambda: self.parent.status().waiting_for, None)
        self.child = app.get_job(app.jobs.list(name="child")[0].id)


@pytest.mark.parametrize(("ending", "retain"), CASES)
def test_ending_of_a_child_resumes_the_parent_in_the_same_commit(app, box, ending, retain):
    family, (end, reason) = Family(app, retain=retain), ENDINGS[ending]
    end(app, family.child)
    assert family.parent.status().state == "queued"
    app.consumers.keep(["parent"])
    family.parent.result(0)
    (error,) = family.seen
    assert type(error) is (JobFailed if reason else JobCancelled)
    assert (error.details["id"], error.details.get("reason")) == (family.child.id, reason)


@pytest.mark.parametrize(("ending", "retain"), CASES)
def test_ending_of_a_parent_cancels_its_children_unless_it_can_be_redriven(
    app, box, ending, retain
):
    family, (end, reason) = Family(app, retain=retain), ENDINGS[ending]
    end(app, family.parent)
    app.backend.maintenance.run_once()
    expected = "cancelled" if reason in {None, "removed"} else "delayed"
    assert family.child.status().state == expected


def reject():
    raise Reject("no")


@pytest.mark.parametrize(
    ("function", "reason"), [(lambda: 1 / 0, "max_attempts"), (reject, "rejected")]
)
def test_failure_of_a_child_survives_the_deletion_of_its_dead_letter(app, box, function, reason):
    family = Family(app, function)
    box.run_until(lambda: family.child.status().finished)
    app.queue("child").dead.purge(all=True)
    family.parent.result(0)
    assert family.seen[0].details["reason"] == reason


def test_child_that_reaches_the_crash_limit(app, box):
    family = Family(app, delay=0)
    for _ in range(3):
        box.crash("child")
    family.parent.result(0)
    assert family.seen[0].details["reason"] == "crashed"


def test_child_that_a_plain_consumer_acknowledges(app, box):
    family = Family(app, delay=0)
    app.queue("child").get(timeout=0).ack()
    family.parent.result(0)
    assert family.seen[0].details["reason"] == "removed"


def test_other_groups_of_the_childs_queue_do_not_end_it(app, box):
    family, admin = Family(app), app.backend.admin
    admin.group("child", "audit", "beginning")
    admin.settle_by_id("child", "audit", app.backend.ids.decode(family.child.id), "reject")
    assert family.parent.status().state == "suspended"
    family.parent.result()
    assert family.seen == [1]


@pytest.mark.parametrize("when_full", ["block", "drop_oldest"])
def test_children_are_stored_in_a_full_queue(app, box, when_full):
    child = app.job(lambda n: n, name="child", queue="q")
    parent = app.job(lambda: gather("all", map(child.call, range(5))), name="parent", queue="q")
    app.queue("q", max_length=1, when_full=when_full)
    assert parent.enqueue().result() == [0, 1, 2, 3, 4]


def test_gather_declares_a_deleted_queue_again(app, box):
    family = Family(app)
    family.parent.result()
    app.backend.admin.delete_queue("child")
    handle = app.job(lambda: gather("all", [family.job.call()]), name="second").enqueue()
    app.consumers.keep(["second"])
    box.run_until_idle()
    assert handle.status().state == "suspended"
    assert [each.parent_id for each in app.jobs.list(name="child")] == [handle.id]


def test_call_with_a_held_unique_key_waits_for_the_holder(app, box):
    child = app.job(lambda n: n, name="child").using(unique_key="k", delay="1h")
    parent = app.job(lambda: gather("all", [child.call(2), child.call(3)]), name="parent")
    holder, cancelled, kept = child.enqueue(1), parent.enqueue(), parent.enqueue()
    box.run_until_idle()
    assert cancelled.cancel()
    assert (kept.result(), holder.result()) == ([1, 1], 1)
    owner, sharer = parent.enqueue(), parent.enqueue()
    box.run_until_idle()
    assert owner.cancel()
    assert sharer.result() == [2, 2]


@pytest.mark.parametrize("ending", ["first to last", "last to first", "purge"])
def test_shared_child_is_cancelled_with_its_last_parent(app, box, ending):
    child = app.job(lambda: 1, name="child").using(unique_key="k", delay="1h")
    parent = app.job(lambda: gather("all", [child.call()]), name="parent")
    parents = [parent.enqueue() for _ in range(3)]
    box.run_until_idle()
    (shared,) = app.jobs.list(name="child")
    if ending == "purge":
        app.queue("parent").purge()
    for handle in {"first to last": parents, "last to first": parents[::-1], "purge": []}[ending]:
        box.run_until_idle()
        status = app.get_job(shared.id).status()
        assert status.state == "delayed"
        assert app.get_job(status.parent_id).status().state == "suspended"
        assert handle.cancel()
    box.run_until_idle()
    assert app.get_job(shared.id).status().state == "cancelled"


def test_call_with_the_dedup_key_of_a_finished_job_gets_its_result(app, box):
    child = app.job(lambda n: n, name="child").using(dedup_key="k")
    child.enqueue(1).result()
    assert app.job(lambda: gather("all", [child.call(2)]), name="parent").enqueue().result() == [1]


def test_cancel_reaches_all_unfinished_descendants(app, box):
    @app.job
    def node(depth: int):
        if depth == 0:
            return wait_for("never")
        return depth > 0 and gather("below", [node.call(depth - 1)] * 2 + [node.call(-1)])

    handle = node.enqueue(3)
    box.run_until_idle()
    assert handle.cancel()
    states = [(each.args[0] < 0, each.state) for each in app.jobs.list()]
    assert sorted(states) == [(False, "cancelled")] * 15 + [(True, "succeeded")] * 7
    assert app.queue(node.queue).stats().length == 0


def test_cancel_ends_a_running_child(app, box):
    family = Family(app, lambda: family.parent.cancel() and step("next", int))
    box.advance("1h")
    assert (family.child.status().state, family.child.status().steps) == ("cancelled", [])


class Tree:
    """A root, two branches and four leaves, of which those in `broken` fail."""

    def __init__(self, app):
        self.broken, self.runs = {3}, []

        @app.job(queue="leaves", retry=ONCE)
        def leaf(n: int):
            step("first", self.runs.append, ("step", n))
            self.runs.append(n)
            return n // (n not in self.broken)

        @app.job(queue="branches")
        def branch(n: int):
            return gather("leaves", [leaf.call(n), leaf.call(n + 1)])

        root = app.job(lambda: gather("branches", [branch.call(0), branch.call(2)]), name="root")
        self.root = root.enqueue()
        with pytest.raises(JobFailed):
            self.root.result()
        self.runs.clear()


@pytest.mark.parametrize(
    "queues",
    [
        ["root"],
        ["leaves", "branches", "root"],
        ["root", "branches", "leaves"],
        ["leaves", "run", "root"],
        ["branches", "run", "root"],
    ],
    ids=" ".join,
)
def test_redrive_repeats_only_what_failed(app, box, queues):
    tree = Tree(app)
    tree.broken.clear()
    for name in queues:
        if name == "run":
            box.advance("2d")  # the results expire
        else:
            assert len(app.queue(name).dead.redrive(all=True)) == 1
    assert tree.root.result() == [[0, 1], [2, 3]]
    assert tree.runs == [3]
    assert [len(app.queue(name).dead) for name in ("root", "branches", "leaves")] == [0, 0, 0]


def test_redrive_can_fail_again_and_replaces_a_deleted_child(app, box):
    tree = Tree(app)
    app.queue("root").dead.redrive(all=True)
    with pytest.raises(JobFailed):
        tree.root.result()
    app.queue("leaves").dead.purge(all=True)
    tree.broken.clear()
    app.queue("root").dead.redrive(all=True)
    assert tree.root.result() == [[0, 1], [2, 3]]
    assert tree.runs == [3, ("step", 3), 3]


def test_child_that_is_redriven_during_the_gather_counts_again(app, box):
    results = [1, 0]
    flaky = app.job(lambda: 1 / results.pop(), name="flaky", retry=ONCE)
    slow = app.job(lambda: sleep("long", "1h"), name="slow")
    handle = app.job(lambda: gather("all", [flaky.call(), slow.call()]), name="parent").enqueue()
    box.run_until_idle()
    assert handle.status().children.failed == 1
    app.queue("flaky").dead.redrive(all=True)
    assert handle.status().children.unfinished == 2
    assert handle.result() == [1.0, None]


def test_failure_that_the_parent_has_handled_is_not_changed_by_a_redrive(app, box):
    results = [1, 0]
    flaky = app.job(lambda: 1 / results.pop(), name="flaky", retry=ONCE)

    @app.job
    def parent():
        (result,) = gather("all", [flaky.call()], return_exceptions=True)
        sleep("long", "1h")
        return type(result).__name__

    handle = parent.enqueue()
    box.run_until_idle()
    app.queue("flaky").dead.redrive(all=True)
    assert handle.result() == "JobFailed"


@pytest.mark.parametrize("then", ["wait", "crash"])
@pytest.mark.parametrize("is_async", [False, True])
def test_job_cannot_catch_that_a_received_signal_no_longer_has_its_type(
    app, sandbox_storage, box, is_async, then
):
    types, log = [int], []

    def finish(path):
        step(path, log.append, path)
        if len(log) == 1 and not types[1:]:
            types.append(list[int])
            sleep("pause", 1) if then == "wait" else step("crash", Service(1, Crash))

    def job():
        try:
            wait_for("n", types[-1])
        except InvalidPayload:
            return finish("fallback")
        return finish("charge")

    async def async_job():
        try:
            await await_for("n", types[-1])
        except InvalidPayload:
            return finish("fallback")
        return finish("charge")

    handle = app.job(async_job if is_async else job, name="job").enqueue()
    handle.signal("n", 5)
    box.advance("1h")
    assert (handle.status().state, log) == ("failed", ["charge"])
    assert handle.status().error.type.endswith("InvalidPayload")
    types.append(int)
    app.queue("job").dead.redrive(all=True)
    assert (handle.result(), log) == (None, ["charge"])


def test_job_catches_an_invalid_signal_in_every_run(app, box):
    @app.job
    def job():
        with pytest.raises(InvalidPayload):
            wait_for("n", int)
        sleep("pause", 1)
        return "caught"

    handle = job.enqueue()
    handle.signal("n", "text")
    assert handle.result() == "caught"


@pytest.mark.parametrize("first", [None, "invalid"])
def test_failed_job_accepts_a_signal_for_its_redrive(app, box, first):
    handle = app.job(lambda: wait_for("n", int, timeout="1h"), name="job").enqueue()
    if first:
        handle.signal("n", first)
    box.advance("1h")
    assert handle.status().error.type.endswith("InvalidPayload" if first else "TimeoutError")
    assert handle.signal("n", 5, replace=bool(first))
    app.queue("job").dead.redrive(all=True)
    assert handle.result() == 5


def test_redrive_restarts_only_the_timeout_that_failed_the_job(app, box):
    child, results = app.job(lambda: sleep("long", "90m"), name="child"), [1, 0]

    @app.job(name="job", retry=ONCE)
    def job():
        gather("all", [child.call()], timeout="1h")
        try:
            return wait_for("ok", timeout="1h")
        except TimeoutError:
            return 1 / results.pop()

    handle = job.enqueue()
    for error in ("TimeoutError", "ZeroDivisionError"):
        with pytest.raises(JobFailed, match=error):
            handle.result()
        app.queue("job").dead.redrive(all=True)
    assert (handle.result(0), len(box.calls(child))) == (1, 1)


@pytest.mark.parametrize("child_first", [False, True])
def test_redrive_repeats_a_gather_whose_error_was_raised_after_another_wait(app, box, child_first):
    results = [1, 0, 0]
    flaky = app.job(lambda: sleep("slow", 60) or 1 / results.pop(), name="flaky", retry=ONCE)
    notify = app.job(lambda: None, name="notify")

    @app.job
    def parent():
        try:
            return gather("all", [flaky.call()])
        except JobFailed:
            gather("notify", [notify.call()])
            raise

    handle = parent.enqueue()
    for _ in range(2):
        with pytest.raises(JobFailed):
            handle.result()
        if child_first and results == [1]:
            app.queue("flaky").dead.redrive(all=True)
            box.advance("2d")  # the child's result expires
        app.queue("flaky").pause()
        app.jobs.redrive([handle.id])
        box.run_until_idle()
        assert handle.status().finished or handle.status().waiting_for.name == "all"
        app.queue("flaky").resume()
    assert (handle.result(), results, len(box.calls(notify))) == ([1.0], [], 1)


def test_redrive_uses_a_late_signal_that_the_failed_job_accepted(app, box):
    job = app.job(lambda: wait_for("n", timeout="2h"), name="job")
    handle = job.using(ttl="1h").enqueue()
    box.advance("90m")
    box.advance("2h")
    assert handle.status().reason.startswith("expired")
    assert handle.signal("n", 5)
    app.jobs.redrive([handle.id])
    assert handle.result() == 5


def test_redrive_restarts_a_timeout_that_was_raised_after_another_wait(app, box):
    @app.job
    def job():
        try:
            return wait_for("n", timeout="1h")
        except TimeoutError:
            sleep("notify", 1)
            raise

    handle = job.enqueue()
    box.advance("2h")
    app.jobs.redrive([handle.id])
    box.run_until_idle()
    assert handle.status().waiting_for.name == "n"
    box.advance("2h")
    assert handle.status().state == "failed"
    assert handle.signal("n", 5)
    app.jobs.redrive([handle.id])
    assert handle.result() == 5


@pytest.mark.parametrize("first", [None, "earlier"])
def test_failed_job_accepts_no_signal_for_a_wait_that_it_has_passed(app, box, first):
    @app.job(retry=ONCE)
    def job():
        with contextlib.suppress(TimeoutError):
            wait_for("n", timeout=1)
        sleep("pause", 1)
        raise TimeoutError("of a socket")

    handle = job.enqueue()
    if first:
        handle.signal("n", first)
    box.advance("1h")
    assert not handle.signal("n", 5, replace=True)
    app.jobs.redrive([handle.id])
    box.run_until_idle()
    assert handle.status().state == "failed"
