"""`embedq jobs` and `embedq schedules`."""

import pytest

from embedq import Broker, RetryPolicy, current_job, step
from embedq.cli.exits import Exit
from embedq.storage.read import job_scan
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


def invert(n):
    current_job().progress(1, 2, "\x1b[2J")
    return 1 / step("read", int, n)


def test_job_commands(path):
    with Broker(path) as broker:
        job = broker.job(invert, name="invert", retry=RetryPolicy(1))
        failed, done, late = job.enqueue(0), job.enqueue(n=4), job.using(delay="1h").enqueue(1)
        done.result(TIMEOUT_S)
    run = Command(path)
    assert "ZeroDivisionError" in run.ok("jobs", "list", "--state", "failed")
    assert "return 1 / step" in run.ok("jobs", "show", failed.id)
    shown = run.ok("jobs", "show", done.id)
    assert all(text in shown for text in ("invert(n=4)", "0.25", "read", r"1/2 \x1b"))
    assert run.json("jobs", "show", done.id)["result"] == 0.25
    assert run.json("jobs", "cancel", late.id)["state"] == "cancelled"
    older = run.json("jobs", "list", "--before", late.id)["jobs"]
    assert [each["id"] for each in older] == [done.id, failed.id]
    assert run.error("jobs", "cancel", done.id)[0] == Exit.STORE
    assert run.error("jobs", "show", "1")[0] == Exit.NOT_FOUND


def shop(path):
    """Store jobs that failed, succeeded after a failure, and are delayed. Return their ids."""
    errors = [OSError("smtp down for hunter2"), KeyError("card")]
    with Broker(path, durability="normal", redact_args=["password"]) as broker:

        @broker.job(name="confirm", retry=RetryPolicy(2, base=0))
        def confirm(order, password=""):
            if errors and order != 4713:
                raise errors.pop()

        failed = confirm.using(max_attempts=1).enqueue(4710)
        wait_until(lambda: failed.status().finished)
        flaky = confirm.enqueue(4711, "hunter2")
        flaky.result(TIMEOUT_S)
        delayed = [confirm.using(delay="1d").enqueue(order) for order in (4712, 4713, 4714)]
    return [handle.id for handle in (failed, flaky, *delayed)]


@pytest.mark.slow
def test_search_filters_and_counts(path):
    failed, flaky, *delayed = shop(path)
    run = Command(path)

    def listed(*options):
        return [job["id"] for job in run.json("jobs", "list", *options)["jobs"]]

    for text in ("4711", "order=4711", "SMTP down", flaky[-8:]):
        assert listed("--search", text) == [flaky]
    assert listed("--search", "password=hunter2") == []
    assert listed("--search", "hunter2") == listed("--until", "1h") == []
    assert listed("--search", "hunter2", "--no-redact") == [flaky]
    assert listed("--errors", "--since", "1h") == [flaky, failed]
    first = run.json("jobs", "list", "--search", "confirm", "--timeout", "0")
    rest = listed("--search", "confirm", "--before", first["before"])
    assert [job["id"] for job in first["jobs"]] + rest == [*delayed[::-1], flaky, failed]
    for text in (run.ok("jobs", "list", "--search", "4711"), run.ok("jobs", "show", flaky)):
        assert "OSError: smtp down for [hidden]" in text
        assert "hunter2" not in text
    counts = {state: jobs for state, jobs in run.json("jobs", "count").items() if jobs}
    assert counts == {"delayed": 3, "succeeded": 1, "failed": 1, "errors": 2}
    assert run.error("jobs", "list", "--since", "last night")[0] == Exit.USAGE


@pytest.mark.slow
def test_actions_by_id_and_by_filter(path):
    failed, flaky, first, second, third = shop(path)
    run = Command(path)
    for empty in ((), ("--search", " "), (first, "--state", "delayed")):
        assert run.error("jobs", "run-now", *empty)[0] == Exit.USAGE
    assert run.json("jobs", "run-now", "--search", "4712")["changed"] == [first]
    assert run.error("jobs", "run-now", flaky, second)[0] == Exit.STORE
    assert run.json("jobs", "redrive", "--errors")["changed"] == [failed]
    assert run.json("jobs", "count")["queued"] == 3
    assert run.error("jobs", "cancel", "--state", "delayed")[0] == Exit.USAGE
    assert run.json("jobs", "cancel", "--state", "delayed", "--yes")["changed"] == [third]
    assert run.json("jobs", "cancel", first, second)["changed"] == [first, second]


def test_schedule_whose_last_run_failed_is_failing(path):
    with Broker(path) as broker:
        job = broker.job(invert, retry=RetryPolicy(1))
        broker.jobs.set_schedule("s", job, "0 3 29 2 *", args=[0])
        handle = broker.jobs.run_schedule("s")
        wait_until(lambda: handle.status().finished)
    assert Command(path).ok("schedules", "list").split()[-2:] == ["failed", "failing"]


def test_schedule_commands(path):
    with Broker(path) as broker:
        broker.schedule("0 3 29 2 *", tz="Europe/Paris", args=[2], name="s")(broker.job(invert))
        broker.jobs.schedules()
    run = Command(path)
    assert "-02-29 02:00:00" in run.ok("schedules", "list")
    assert run.json("jobs", "show", run.ok("schedules", "run", "s").strip())["args"] == [2]
    for command, paused in (("pause", True), ("resume", False)):
        run.ok("schedules", command, "s")
        assert run.json("schedules", "list")["schedules"][0]["paused"] is paused
    run.ok("schedules", "remove", "s")
    assert run.error("schedules", "run", "s")[0] == Exit.NOT_FOUND


def test_hints_name_the_command_that_helps(path):
    run = Command(path)
    assert "application" in run.error("jobs", "list")[1]["hint"]
    failed, *_ = shop(path)
    for command in ("show", "run-now", "redrive", "cancel"):
        assert "jobs list --search" in run.error("jobs", command, "4710")[1]["hint"]
    assert "jobs redrive" in run.error("jobs", "run-now", failed)[1]["hint"]
    assert "'confirm'" in run.ok("jobs", "stats", "conf")


def test_skipped_redrive_of_an_older_debounced_call_names_the_cause(path):
    with Broker(path) as broker:
        job = broker.job(invert, retry=RetryPolicy(1)).using(unique_key="doc", debounce=0)
        older = job.enqueue(0)
        wait_until(lambda: older.status().finished)
        job.enqueue(1).result(TIMEOUT_S)
    _, error = Command(path).error("jobs", "redrive", older.id)
    assert f"job {older.id} shares its unique key with another call" in error["message"]
    command = error["hint"].split("`")[1].replace("QUEUE", job.queue).replace("ID", older.id)
    assert "1 dead letter" in Command(path).ok(*command.split()[1:], "--yes")


def test_an_action_refuses_a_state_to_which_it_never_applies(path):
    shop(path)
    for command, state, advice in (
        ("run-now", "failed", "jobs redrive"),
        ("redrive", "retrying", "jobs run-now"),
        ("cancel", "running", "--force"),
    ):
        code, error = Command(path).error("jobs", command, "--state", state)
        assert code == Exit.USAGE
        assert advice in error["hint"]


@pytest.mark.slow
def test_commands_accept_a_short_id(path):
    failed, flaky, first, second, third = shop(path)
    run = Command(path)
    with Broker(path) as broker:  # an argument that equals a short id is not an id
        broker.job(lambda text: None, name="note", queue="notes").using(delay="1d").enqueue(
            flaky[-8:]
        )
    for text in (flaky[-8:], f"…{flaky[-8:].upper()}"):
        assert run.json("jobs", "show", text)["id"] == flaky
    older = run.json("jobs", "list", "--before", flaky[-8:])["jobs"]
    assert [job["id"] for job in older] == [failed]
    assert run.json("jobs", "list", "--parent", flaky[-8:])["jobs"] == []
    assert not any(run.json("jobs", "count", "--parent", flaky[-8:]).values())
    assert run.json("jobs", "run-now", "--parent", flaky[-8:])["changed"] == []
    assert run.json("jobs", "signal", first[-8:], "go")["id"] == first
    assert run.json("jobs", "run-now", first[-8:], second)["changed"] == [first, second]
    assert run.json("jobs", "cancel", third[-8:]) == {"id": third, "state": "cancelled"}
    assert run.json("jobs", "redrive", failed[-8:])["changed"] == [failed]
    assert run.json("jobs", "show", failed[-8:])["state"] == "queued"
    code, error = run.error("jobs", "show", "0" * 8)
    assert (code, error["message"]) == (Exit.NOT_FOUND, "no job has the short id 00000000")


def test_ambiguous_short_id_is_refused_with_the_candidates(path, monkeypatch):
    monkeypatch.setattr(job_scan, "SHORT_ID_DIGITS", 2)  # 257 jobs then have a collision
    with Broker(path) as broker:
        job = broker.job(lambda: None, name="note").using(delay="1d")
        ids = [each.id for each in broker.jobs.enqueue_many([job.call()] * 257)]
    endings = [each[-2:] for each in ids]
    short_id = max(endings, key=endings.count)
    run = Command(path)
    for command in ("show", "cancel"):
        code, error = run.error("jobs", command, short_id)
        assert code == Exit.USAGE
        listed = [each for each in ids if each in error["message"]]
        assert listed == [each for each in ids if each.endswith(short_id)]
    assert run.json("jobs", "count")["cancelled"] == 0


@pytest.mark.slow
def test_unknown_job_name_gets_suggestions(path):
    with Broker(path) as broker:
        for name in ("shop.tasks.pay", "shop.payouts.send", "shop.tasks.confirm", "tidy"):
            broker.job(lambda: None, name=name, queue="q")
        broker.queue("q").put({"job": "old.refund"}, delay="1d")  # no process declares it
        wait_until(lambda: len(broker.backend.admin.job_signatures()) == 4)
    run = Command(path)
    expected = "no job is named 'pay'; did you mean 'shop.tasks.pay' or 'shop.payouts.send'?"
    for command in ("list", "count", "run-now", "redrive", "cancel"):
        result = run("jobs", command, "--name", "pay")
        assert (result.exit_code, result.stderr) == (0, f"hint: {expected}\n"), command
    assert expected in run.ok("jobs", "stats", "pay")
    for name, meant in {
        "CONFIRM": "shop.tasks.confirm",
        "shop.tasks.confrim": "shop.tasks.confirm",
        "other.tidy": "tidy",
        "refund": "old.refund",
    }.items():
        assert run("jobs", "list", "--name", name).stderr.endswith(f"mean {meant!r}?\n")
    for options in (["tidy"], ["shop.tasks.unrelated"], ["pay", "--json"]):
        assert run("jobs", "list", "--name", *options).stderr == ""


def test_empty_search_by_argument_name_suggests_the_value(path):
    shop(path)
    run = Command(path)
    for command in ("list", "count"):
        hint = run("jobs", command, "--search", "smtp number=4711").stderr
        assert hint.endswith("search for the value alone: 'smtp 4711'\n")
    for text in ("order=4711", "nothing", "order="):
        assert run("jobs", "list", "--search", text).stderr == ""
