"""`embedq export` and `embedq import` move started jobs with their journals."""

import base64
import json
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import embedq as eq
from embedq import Broker, JobFailed, RetryPolicy, gather, step, wait_for
from embedq.access.view import StoreView
from embedq.storage.writer import Writer
from tests.polling import wait_until

ONCE = RetryPolicy(1, base=0)


class Shop:
    """The jobs of an application that runs first on one database and then on another."""

    def __init__(self):
        self.effects = Counter()
        self.order = []
        self.is_broken = True

    def effect(self, name):
        self.effects[name] += 1
        self.order.append(name)
        return (name, {1: 2})

    def flaky(self, name):
        self.effect(name)
        if self.is_broken:
            raise ValueError("declined with token=hunter2")

    def open(self, command, **options):
        broker, shop = Broker(command.db, durability="normal", **options), self

        @broker.job(name="pack", queue="store", retry=ONCE)
        def pack(item: str) -> str:
            step("pick", shop.effect, f"pick {item}")
            if item == "slow":
                wait_for("stock", bool)
            elif item == "broken":
                step("wrap", shop.flaky, "wrap")
            return item

        @broker.job(name="sell", queue="sales", retry=ONCE)
        def sell(items: list[str], key: str | None = None) -> list[str]:
            assert step("charge", shop.effect, "charge") == ("charge", {1: 2})
            try:
                step("notify", shop.flaky, "notify")
            except ValueError:
                step("log", shop.effect, "log")
            wait_for("approved", bool)
            return gather("pack", [pack.using(ordering_key=key).call(each) for each in items])

        self.pack, self.sell = pack, sell
        return broker


@pytest.fixture
def shop():
    return Shop()


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.system)])
def databases(request, embedq, tmp_path, monkeypatch):
    """The commands for the exported and the importing database."""
    monkeypatch.chdir(tmp_path)
    if request.param == "sqlite":
        return embedq, replace(embedq, db=tmp_path / "copy.db")
    server = request.getfixturevalue("postgres")
    return replace(embedq, db=server.new_schema()), replace(embedq, db=server.new_schema())


@pytest.fixture
def files(embedq, tmp_path):
    """Like `databases`, for tests that do not depend on the store."""
    return embedq, replace(embedq, db=tmp_path / "copy.db")


def move(source, target, *options, name="out.jsonl"):
    source.ok("export", *options, "-o", name, "--overwrite")
    return target.json("import", name)


def states(broker):
    return sorted(each.state for each in broker.jobs.list())


def newest(broker, name):
    return broker.get_job(broker.jobs.list(name=name)[0].id)


def start_sale(shop, source, items, expected, **options):
    with shop.open(source, **options) as broker:
        shop.sell.enqueue(items).signal("approved", True)
        wait_until(lambda: states(broker) == expected)
    shop.is_broken = False


@pytest.mark.parametrize("name", ["out.jsonl", "out.csv", "out.sqlite"])
@pytest.mark.parametrize("queues", [["sales"], ["sales", "store"], ["store", "sales"]], ids=str)
def test_parent_and_children_continue_where_they_were(databases, shop, name, queues):
    source, target = databases
    start_sale(shop, source, ["quick", "slow"], ["succeeded", "suspended", "suspended"])
    before = Counter(shop.effects)
    counts = move(source, target, *queues, name=name)
    assert (counts["messages"], counts["duplicates"]) == (2, 0)
    assert target.json("import", name)["messages"] == 0
    with shop.open(target) as broker:
        wait_until(lambda: states(broker) == ["suspended", "suspended"])
        newest(broker, "pack").signal("stock", True)
        assert newest(broker, "sell").result(60) == ["quick", "slow"]
    assert shop.effects == before


def test_child_that_has_finished_since_its_own_import_ends_the_gather(databases, shop):
    source, target = databases
    start_sale(shop, source, ["slow"], ["suspended", "suspended"])
    with shop.open(target) as broker:
        move(source, target, "store")
        newest(broker, "pack").signal("stock", True)
        newest(broker, "pack").result(60)
        assert move(source, target, "sales")["messages"] == 1
        assert newest(broker, "sell").result(60) == ["slow"]
    assert set(shop.effects.values()) == {1}


def test_redrive_repeats_only_the_failed_step_of_the_failed_child(databases, shop):
    source, target = databases
    start_sale(shop, source, ["quick", "broken"], ["failed", "failed", "succeeded"])
    before = Counter(shop.effects)
    assert move(source, target, "sales", "--dead")["dead_letters"] == 2
    with shop.open(target) as broker:
        target.ok("jobs", "redrive", newest(broker, "sell").id)
        assert newest(broker, "sell").result(60) == ["quick", "broken"]
    assert shop.effects - before == {"wrap": 1}


def test_cancelling_an_imported_parent_cancels_its_child(files, shop):
    source, target = files
    start_sale(shop, source, ["slow"], ["suspended", "suspended"])
    move(source, target)
    with shop.open(target) as broker:
        wait_until(lambda: states(broker) == ["suspended", "suspended"])
        newest(broker, "sell").cancel()
        wait_until(lambda: states(broker) == ["cancelled", "cancelled"])


def test_child_does_not_overtake_an_earlier_job_with_its_ordering_key(files, shop):
    source, target = files
    with shop.open(source) as broker:
        sale = shop.sell.enqueue(["last"], "k")
        for item in ("slow", "second"):
            shop.pack.using(ordering_key="k").enqueue(item)
        sale.signal("approved", True)
        wait_until(lambda: len(states(broker)) == 4 and states(broker).count("suspended") == 2)
    assert move(source, target, "sales", "store")["messages"] == 4
    with shop.open(target) as broker:
        broker.get_job(broker.jobs.list(name="pack")[-1].id).signal("stock", True)
        newest(broker, "sell").result(60)
    assert shop.order[-2:] == ["pick second", "pick last"]


def test_deadline_of_a_wait_is_kept(databases):
    source, target = databases

    def remind() -> None:
        eq.sleep("pause", 3600)

    deadlines = []
    for command in (source, target):
        broker = Broker(command.db, durability="normal")
        job = broker.job(name="remind")(remind)
        with broker:
            if command is source:
                job.enqueue()
            else:
                move(source, target)
            wait_until(lambda broker=broker: states(broker) == ["suspended"])
            deadlines.append(newest(broker, "remind").status().waiting_for.deadline)
    assert deadlines[0] == deadlines[1] is not None


def test_running_job_with_at_most_once_is_not_started_again(files):
    (source, target), runs = files, []

    def pay() -> None:
        runs.append(None)
        move(source, target)

    broker = Broker(source.db)
    job = broker.job(name="pay", at_most_once=True)(pay)
    with broker:
        job.enqueue().result(60)
    broker = Broker(target.db)
    broker.job(name="pay", at_most_once=True)(pay)
    with broker:
        wait_until(lambda: states(broker) == ["failed"])
    assert len(runs) == 1


def resume_after_two_moves(files, function, before_export=lambda _: None):
    """Run a job until it waits for "go", move it twice, and return its broker and its handle."""
    source, first = files
    second = replace(first, db=first.db.with_name("second.db"))

    def declare(command):
        broker = Broker(command.db, durability="normal")
        child = broker.job(name="child", retry=ONCE)(lambda value: 1 / len(value))
        return broker, broker.job(name="parent", retry=ONCE)(lambda: function(child))

    def is_waiting():
        wait = newest(broker, "parent").status().waiting_for
        return wait is not None and wait.name == "go"

    broker, parent = declare(source)
    with broker:
        parent.enqueue()
        before_export(broker)
        wait_until(is_waiting)
    move(source, first)
    move(first, second)
    broker, _ = declare(second)
    handle = newest(broker, "parent")
    handle.signal("go", None)
    return broker, handle


@pytest.mark.parametrize("is_changed", [False, True])
def test_gather_whose_calls_have_the_id_of_the_parent_is_replayed(files, is_changed):
    suffixes = ["a"]

    def parent(child):
        gather("all", [child.call([f"{eq.current_job().id}/{suffixes[-1]}"])])
        wait_for("go")
        return "done"

    broker, handle = resume_after_two_moves(files, parent)
    suffixes += ["b"] * is_changed
    with broker:
        if is_changed:
            with pytest.raises(JobFailed, match="other arguments"):
                handle.result(60)
        else:
            assert handle.result(60) == "done"


def test_step_whose_name_has_the_id_of_the_job_is_not_repeated(files, shop):
    def parent(_):
        step(f"charge-{eq.current_job().id}", shop.effect, "charge")
        wait_for("go")

    broker, handle = resume_after_two_moves(files, parent)
    with broker:
        with pytest.raises(JobFailed, match=r"imported.*'charge-"):
            handle.result(60)
        assert shop.effects["charge"] == 1
        broker.jobs.redrive([handle.id], accept_changes=True)
        handle.result(60)


def test_errors_of_children_keep_their_ids(files):
    seen = []

    def parent(child):
        delayed = child.using(delay="1h")
        calls = [child.call(""), delayed.call("a"), delayed.call("b")]
        ids = [each.details["id"] for each in gather("all", calls, return_exceptions=True)]
        seen.append(tuple(ids))
        gather("report", [child.call(each) for each in ids])
        wait_for("go")

    def cancel(broker):
        wait_until(lambda: states(broker).count("delayed") == 2)
        for each in broker.jobs.list(state="delayed"):
            broker.get_job(each.id).cancel()

    broker, handle = resume_after_two_moves(files, parent, cancel)
    with broker:
        handle.result(60)
    (ids,) = set(seen)
    assert len(set(ids)) == 3


def test_started_and_waiting_jobs_share_reads_and_commits(files, shop, monkeypatch):
    source, target = files
    with shop.open(source) as broker:
        for number in range(50):
            shop.pack.enqueue("slow")
            shop.pack.using(delay="1h").enqueue(str(number))
        wait_until(lambda: len(broker.jobs.list(state="suspended")) == 50)
    calls = Counter()

    def count(owner, name):
        original = getattr(owner, name)

        def counted(*args, **kwargs):
            calls[name] += 1
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, counted)

    count(StoreView, "read")
    count(Writer, "run")
    assert move(source, target)["messages"] == 100
    assert 0 < calls["read"] < 20
    assert 0 < calls["run"] < 20
    exported, imported = (
        [(record["body"], record["journal"] is None) for record in each.lines("export")]
        for each in files
    )
    assert imported == exported


def test_export_of_large_journals_takes_several_reads(files, shop, monkeypatch):
    source, target = files
    start_sale(shop, source, ["slow"] * 3, ["suspended"] * 4)
    monkeypatch.setattr("embedq.access.journals._READ_BYTES", 1)
    assert len(source.lines("export", "store")) == 3
    assert move(source, target)["messages"] == 4


def rewrite(source, change, *options):
    records = source.lines("export", *options)
    for record in records:
        change(record)
    Path("out.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))


def test_job_of_an_export_without_journals_is_refused_at_its_first_step(databases, shop):
    source, target = databases
    with shop.open(source) as broker:
        shop.pack.enqueue("slow")
        wait_until(lambda: states(broker) == ["suspended"])
    rewrite(source, lambda record: record.pop("journal"))
    target.ok("import", "out.jsonl")
    with shop.open(target) as broker:
        for options in ([], ["--accept-changes"]):
            job = newest(broker, "pack")
            with pytest.raises(JobFailed, match=r"no journals.*'pick'"):
                job.result(60)
            assert shop.effects["pick slow"] == 1
            target.ok("jobs", "redrive", job.id, *options)
        newest(broker, "pack").signal("stock", True)
        assert newest(broker, "pack").result(60) == "slow"
    assert shop.effects["pick slow"] == 2


def test_job_that_is_not_yet_due_in_an_export_without_journals_runs_its_steps(files, shop):
    source, target = files
    with shop.open(source):
        shop.pack.using(delay="1h").enqueue("quick")
    rewrite(source, lambda record: record.pop("journal"))
    target.ok("import", "out.jsonl")
    with shop.open(target) as broker:
        job = newest(broker, "pack")
        job.run_now()
        assert job.result(60) == "quick"
    assert shop.effects["pick quick"] == 1


def test_delayed_job_that_has_started_is_refused_without_its_journal(files, shop):
    source, target = files
    with shop.open(source) as broker:
        shop.pack.using(delay="1h").enqueue("slow").run_now()
        wait_until(lambda: states(broker) == ["suspended"])
    rewrite(source, lambda record: record.pop("journal"))
    target.ok("import", "out.jsonl")
    with shop.open(target) as broker, pytest.raises(JobFailed, match="no journals"):
        newest(broker, "pack").result(60)
    assert shop.effects["pick slow"] == 1


def test_job_without_steps_of_an_export_without_journals_runs(files):
    source, target = files

    def declare(command):
        broker = Broker(command.db)
        return broker, broker.job(name="double")(lambda number: 2 * number)

    broker, job = declare(source)
    job.enqueue(21)
    broker.stop()
    rewrite(source, lambda record: record.pop("journal"))
    target.ok("import", "out.jsonl")
    with declare(target)[0] as broker:
        assert newest(broker, "double").result(60) == 42


@pytest.mark.parametrize(
    "change",
    [
        lambda journal: json.dumps(journal)[:100],
        lambda journal: journal | {"waits": [journal["waits"][0] | {"signals": "["}]},
        lambda journal: journal | {"relatives": [journal["relatives"][0] | {"journal": None}]},
        lambda _: 17,
    ],
    ids=["cut off", "invalid wait", "invalid relative", "number"],
)
def test_damaged_journal_is_refused(files, shop, change):
    source, target = files
    start_sale(shop, source, ["slow"], ["suspended", "suspended"])
    rewrite(source, lambda record: record.update(journal=change(record["journal"])), "sales")
    _, error = target.error("import", "out.jsonl")
    assert "line 1: journal must be" in error["message"]
    assert "nothing was stored" in error["hint"]


def test_secret_in_the_error_of_a_step_is_redacted(files, shop):
    source, target = files
    start_sale(shop, source, ["slow"], ["suspended", "suspended"], redact=[r"hunter\d"])
    (record,) = source.lines("export", "sales")
    (error,) = record["journal"]["errors"]
    assert b"token=" in (text := base64.b64decode(error["result"]))
    assert b"hunter2" not in text
    source.ok("export", "sales", "-o", "out.jsonl")
    assert "--no-redact" in target.error("import", "out.jsonl")[1]["hint"]
    assert move(source, target, "sales", "--no-redact")["messages"] == 2


def test_full_queue_stops_the_import_of_started_jobs(files, shop):
    source, target = files
    with shop.open(source) as broker:
        shop.sell.enqueue([])
        shop.sell.enqueue([])
        wait_until(lambda: states(broker) == ["suspended", "suspended"])
    with Broker(target.db) as broker:
        broker.queue("sales", max_length=1).stats()
    source.ok("export", "-o", "out.jsonl")
    for stored in (1, 0):
        _, error = target.error("import", "out.jsonl")
        assert "is full" in error["message"]
        assert f"stored {stored} record" in error["hint"]


def test_export_refuses_a_journal_that_no_import_accepts(files, shop, monkeypatch):
    source, _ = files
    start_sale(shop, source, ["slow"], ["suspended", "suspended"])
    monkeypatch.setattr("embedq.cli.export_output.LIMITS", SimpleNamespace(batch_bytes=500))
    assert "embedq backup" in source.error("export", "-o", "out.jsonl")[1]["hint"]
    assert not Path("out.jsonl").exists()
