"""The traceback of a child is in its parent's `error.traceback`, never in `error.message`."""

import pytest

from embedq import JobFailed, Reject, RetryPolicy, first, gather

ONCE = RetryPolicy(1)


def propagate(error):
    raise error


def wrap(error):
    raise RuntimeError(f"export failed: {error}")


def wrap_repr(error):
    raise RuntimeError(repr(error))


def reject(error):
    raise Reject(str(error))


def fail_below(frames):
    if frames % 2:  # two different lines, because Python abbreviates repeated frames
        fail_below(frames // 2 * 2)
    if frames:
        fail_below(frames - 1)
    raise KeyError("no such page")


@pytest.mark.parametrize("react", [propagate, wrap, wrap_repr, reject])
@pytest.mark.parametrize(("depth", "frames"), [(1, 0), (1, 40), (3, 0), (3, 40)])
def test_status_has_paths_only_in_tracebacks(app, box, path, react, depth, frames):
    handled = []

    @app.job(name="level", retry=ONCE)
    def level(remaining: int):
        if not remaining:
            fail_below(frames)
        try:
            gather("children", [level.call(remaining - 1)])
        except JobFailed as error:
            react(error)

    @level.on_failure
    def record(job):
        handled.append(job)

    handle = level.enqueue(depth)
    box.run_until_idle()
    status = handle.status()
    statuses = [status, *app.jobs.list(name="level"), *handled]
    assert len(statuses) == 1 + 2 * (depth + 1)
    errors = [each.error for each in statuses]
    errors += [failure.error for each in statuses for failure in each.failures]
    letters = app.queue(level.queue).dead.list()
    errors += [attempt.error for letter in letters for attempt in letter.attempts]
    for text in [error.message for error in errors] + [each.reason for each in statuses]:
        assert not any(part in text for part in ('File "', __file__, str(path), "--db"))
    assert "job 'level'" in status.error.message.replace("\\", "")
    if depth == 1:
        assert "no such page" in status.error.message
        assert "in fail_below" in status.error.traceback


def test_first_omits_the_traceback_too(app, box):
    child = app.job(name="child", retry=ONCE)(lambda: 1 / 0)
    parent = app.job(name="parent", retry=ONCE)(lambda: first("race", calls=[child.call()]))
    handle = parent.enqueue()
    box.run_until_idle()
    assert handle.status().error.message.splitlines()[1:] == [
        "ZeroDivisionError: division by zero"
    ]


def test_exception_keeps_the_text_from_which_waiting_jobs_have_built_calls(app, box):
    child = app.job(name="child", retry=ONCE)(lambda: 1 / 0)

    @app.job
    def parent() -> str:
        (error,) = gather("children", [child.call()], return_exceptions=True)
        return str(error)

    assert 'File "' in parent.enqueue().result(60)
