"""`embedq jobs enqueue`."""

import pytest

from embedq import Broker
from embedq.cli.exits import Exit
from tests.cli.conftest import Command
from tests.processes import TIMEOUT_S


def ship(order_id: int, note: str = "", *, express: bool = False) -> list:
    return [order_id, note, express]


@pytest.fixture
def run(path):
    return Command(path)


@pytest.fixture
def worker(path):
    broker = Broker(path, durability="normal")
    broker.job(ship, name="ship", queue="shared")
    with broker:
        broker.wait_until_served()
        yield broker


def test_arguments_are_json_values(run, worker):
    printed = run.ok("jobs", "enqueue", "ship", "7", '"a=é"', "express=true")
    assert worker.get_job(printed.strip()).result(TIMEOUT_S) == [7, "a=é", True]


def test_calls_and_schedules_have_the_declared_priority(run, worker):
    worker.job(ship, name="urgent", priority=7)
    for options, priority in [((), 7), (("--priority", "0"), 0)]:
        printed = run.ok("jobs", "enqueue", "urgent", "1", *options)
        assert worker.jobs.status(printed.strip()).priority == priority
    run.ok("schedules", "set", "s", "urgent", "--every", "1d", "--args", "[1]")
    assert worker.jobs.run_schedule("s").status().priority == 7


def test_calls_and_schedules_of_a_limited_job_avoid_the_queue_of_another_job(run, worker):
    worker.job(ship, name="limited", rate="1/h")
    worker.job(ship, name="other")
    assert run.json("jobs", "enqueue", "limited", "1", "--queue", "other")["queue"] == "limited"
    run.ok("schedules", "set", "s", "limited", "--every", "1d", "--queue", "other")
    assert worker.jobs.run_schedule("s").status().queue == "limited"


def test_options_and_unique_key_match_those_of_the_api(run, idle):
    arguments = ("jobs", "enqueue", "ship", "1", "--unique-key", "k", "--limit-key", "acme")
    first = run.json(*arguments, "--queue", "q", "--delay", "1h", "--priority", "4")
    assert run.json(*arguments) == {**first, "duplicate": True}  # the queue of the stored call
    again = idle.job(ship, name="ship", queue="q").using(unique_key="k").enqueue(2)
    status = again.status()
    assert (again.id, status.priority, status.headers["limit-key"]) == (first["id"], 4, "acme")


def test_csv_rows_are_keyword_arguments(run, worker, tmp_path):
    file = tmp_path / "rows.csv"
    file.write_bytes('\ufefforder_id;note\r\n4700;"a;b"\r\n\r\n4701;007\r\n'.encode())
    arguments = ("jobs", "enqueue", "ship", "express=true", "--type", "order_id=int")
    lines = run.lines(*arguments, "--csv", str(file))
    results = [worker.get_job(each["id"]).result(TIMEOUT_S) for each in lines]
    assert results == [[4700, "a;b", True], [4701, "007", True]]


@pytest.mark.slow
def test_csv_larger_than_one_commit(run, path):
    rows = "order_id\n" + "".join(f"{n}\n" for n in range(10_001))
    result = run("jobs", "enqueue", "ship", "--queue", "q", "--csv", "-", stdin=rows)
    assert "--type order_id=int" in result.stderr
    [newest] = run.json("jobs", "list", "--limit", "1")["jobs"]
    assert (newest["kwargs"], "10,001 calls" in result.stdout) == ({"order_id": "10000"}, True)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("shipp", "1"), "did you mean ship?"),
        (("ship", "ann"), "double quotes"),
        (("ship", "NaN"), "JSON"),
        (("ship", "1,2"), "JSON"),
        (("ship", "a=1", "a=2"), "twice"),
        (("ship", "--type", "a=int"), "--csv"),
        (("ship", "--csv", "-", "--unique-key", "k"), "only one"),
        (("ship", "--csv", "-", "order_id=1"), "column"),
        (("ship", "--csv", "-", "--type", "order_id=int"), "line 3"),
    ],
)
def test_invalid_input_stores_nothing(run, worker, arguments, text):
    result = run("jobs", "enqueue", *arguments, stdin="order_id\n1\nx\n")
    assert result.exit_code != Exit.OK
    assert text in result.stderr
    assert worker.jobs.list() == []


def test_put_warns_about_rows_in_a_job_queue(run, worker):
    rows = "order_id\n1\n"
    assert "jobs enqueue" in run("put", "shared", "-", "--csv", stdin=rows).stderr
    assert "jobs enqueue" in run("put", "shared", "text").stderr
    assert "jobs enqueue" not in run("put", "plain", "-", "--csv", stdin=rows).stderr
    assert "jobs enqueue" not in run("put", "shared", '{"job":"ship","args":[1]}').stderr


def test_queue_is_found_from_a_schedule_while_no_worker_runs(run, idle):
    idle.jobs.set_schedule("s", idle.job(ship, name="ship", queue="q"), every="300d", args=[1])
    idle.wait_until_served()  # a command does not wait for a host that started long ago
    assert run.json("schedules", "set", "s", "ship", "--every=200d")["queue"] == "q"
    assert run.json("schedules", "set", "t", "ship", "--every=200d")["queue"] == "q"
    assert run.json("jobs", "enqueue", "ship", "1")["queue"] == "q"
