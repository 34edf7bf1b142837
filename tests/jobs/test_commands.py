"""`embedq jobs` and `embedq schedules`."""

from embedq import Broker, RetryPolicy, current_job, step
from embedq.cli.exits import Exit
from tests.cli.conftest import Command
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
