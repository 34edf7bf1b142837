"""Commands and a separate dashboard apply the rules of a stopped application."""

import json
import sqlite3
from contextlib import closing
from functools import partial

import pytest

from embedq import Broker, InvalidOption, Reject, current_job
from embedq.cli.database import open_backend
from embedq.cli.options import GlobalOptions
from embedq.storage.salvage import salvage
from embedq.web.application import Dashboard
from embedq.web.security import AccessPolicy
from embedq.web.source import FileSource
from tests.web.harness import TOKEN, Client

SECRETS = ("4111-1111", "s3cret")
SETTINGS = {"redact": [r"key=\w+"], "redact_args": ["card"]}


def scrub(text):
    return text.replace("4111-1111", "****").replace("s3cret", "****")


def declare(broker):
    @broker.job(name="pay")
    def pay(order: str, card: str, note: str) -> str:
        current_job().progress(1, message=f"charging {card}")
        if order == "declined":
            raise Reject(f"no {card}") from ValueError(f"card {card} with {note}")
        return f"charged {card} with {note}"

    return pay


def run_application(path, **settings):
    """Return the ids of a successful, a failed and a delayed job."""
    broker = Broker(path, **settings)
    pay = declare(broker)
    with broker:
        paid = pay.enqueue("order-7", "4111-1111", "key=s3cret")
        failed = pay.enqueue("declined", card="4111-1111", note="key=s3cret")
        assert paid.result(60) == "charged 4111-1111 with key=s3cret"
        assert paid.status().args[1] == "4111-1111"
        broker.join(timeout=60)
        later = pay.using(delay="1h", headers={"card": "4111-1111"})
        delayed = later.enqueue("order-8", "4111-1111", "key=s3cret")
        broker.jobs.set_schedule("s", pay, every="1d", args=("o", "4111-1111", "key=s3cret"))
        return paid.id, failed.id, delayed.id


@pytest.fixture(params=["always", "added later"])
def ids(request, embedq):
    found = run_application(embedq.db, **(SETTINGS if request.param == "always" else {}))
    for settings in (SETTINGS, {}):  # A process without rules does not remove them.
        broker = Broker(embedq.db, **settings)
        declare(broker)
        broker.stats()
        broker.stop()
    return found


def assert_hidden(text, where=None):
    assert not [each for each in SECRETS if each in text], (where, text)


@pytest.mark.slow
def test_commands_hide_what_the_application_hides(embedq, ids):
    commands = [("jobs", "show", each) for each in ids]
    commands += [("jobs", "list"), ("peek", "pay", "--full"), ("dead", "list")]
    commands += [("dead", "show", "pay", ids[1])]
    for command in commands:
        assert_hidden(embedq.ok(*command), command)
        assert_hidden(embedq.ok(*command, "--json"), command)
        assert "4111-" in embedq.ok(*command, "--json", "--no-redact"), command
    assert embedq.json("jobs", "show", ids[0])["args"] == ["order-7", "[hidden]", "[hidden]"]
    assert embedq.json("schedules", "list")["schedules"][0]["args"][:2] == ["o", "[hidden]"]


@pytest.mark.slow
def test_separate_dashboard_hides_what_the_application_hides(embedq, ids):
    path = str(embedq.db)
    with closing(FileSource(path, partial(open_backend, GlobalOptions(db=path)))) as source:
        client = Client(Dashboard(source, AccessPolicy(token=TOKEN)))
        pages = [f"/job?id={each}" for each in ids]
        pages += ["/jobs", "/dead", "/dead/letter?queue=pay&number=1", "/queue?name=pay&tab=all"]
        for page in [*pages, f"/message?id={ids[2]}"]:
            response = client.get(page)
            assert response.status_code == 200, page
            assert "[hidden]" in response.text, page
            assert_hidden(response.text, page)
        assert client.get("/dead/edit?queue=pay&number=1").status_code == 409


def test_export_and_raw_bodies_are_unchanged(embedq, ids):
    (exported,) = map(json.loads, embedq.ok("export", "pay").splitlines())
    assert exported["headers"] == {"card": "4111-1111"}
    assert "4111-1111" in exported["body"]
    assert "4111-1111" in embedq.ok("dead", "show", "pay", ids[1], "--raw")


@pytest.mark.parametrize("redact", [["4111-1111"], scrub])
def test_json_hides_data_and_says_so(embedq, redact):
    paid, failed, _ = run_application(embedq.db, redact=redact)
    commands = [("peek", "pay"), ("dead", "show", "pay", failed), ("schedules", "list")]
    for command in [*commands, ("jobs", "show", paid), ("jobs", "list", "--state", "delayed")]:
        hidden, stored = embedq(*command, "--json"), embedq(*command, "--json", "--no-redact")
        assert "4111-1111" not in hidden.stdout, command
        assert "--no-redact" in hidden.stderr, command
        assert "4111-1111" in stored.stdout, command
        assert not stored.stderr, command
    assert embedq.error("jobs", "watch", failed)[1]["code"] == "job_failed"
    found = embedq("jobs", "list", "--search", "4111-1111", "--json")
    assert "4111-1111" not in found.stdout
    # A search cannot apply a function that the command lacks, so only the output is hidden.
    assert len(json.loads(found.stdout)["jobs"]) == (3 if callable(redact) else 0)


def test_json_without_secrets_has_no_note(embedq):
    with Broker(embedq.db, redact=["s3cret"]) as broker:
        broker.queue("q").put({"a": 1.0}, headers={"b": "c"})
    result = embedq("peek", "q", "--json")
    assert (result.exit_code, result.stderr) == (0, "")


def test_export_of_dead_letters_keeps_headers_without_redact_args(embedq):
    with Broker(embedq.db, redact=["s3cret"]) as broker:
        broker.queue("q").put(1, headers={"key": "s3cret"})
        broker.queue("q").get(0).reject("no")
    assert json.loads(embedq.ok("export", "q", "--dead"))["headers"] == {"key": "s3cret"}


def test_unavailable_function_hides_all_data(embedq):
    paid, *_ = run_application(embedq.db, redact=scrub)
    text = embedq.ok("jobs", "show", paid)
    assert_hidden(text)
    assert "EMBEDQ_REDACT_FUNCTION" in text
    assert_hidden(embedq.ok("peek", "pay"))
    assert "4111-1111" in embedq.ok("jobs", "show", paid, "--no-redact")
    path = str(embedq.db)
    with closing(FileSource(path, partial(open_backend, GlobalOptions(db=path)))) as source:
        client = Client(Dashboard(source, AccessPolicy(token=TOKEN)))
        assert_hidden(client.page("/job", id=paid))


def test_function_with_redact_args_hides_all_data_unless_it_is_named(embedq, monkeypatch):
    paid, *_ = run_application(embedq.db, redact=scrub, redact_args=["note"])
    text = embedq.ok("jobs", "show", paid)
    assert_hidden(text)
    assert "order-7" not in text
    (embedq.db.parent / "scrubbing.py").write_text("hide = lambda t: t.replace('4111', '*')")
    monkeypatch.syspath_prepend(embedq.db.parent)
    monkeypatch.setenv("EMBEDQ_REDACT_FUNCTION", "scrubbing:hide")
    assert embedq.json("jobs", "show", paid)["args"][:2] == ["order-7", "*-1111"]
    monkeypatch.setenv("EMBEDQ_REDACT_FUNCTION", "scrubbing:missing")
    assert embedq.error("jobs", "show", paid)[1]["code"] == "invalid_option"


def test_rules_of_a_client_are_listed_salvaged_and_cleared(embedq, tmp_path):
    with Broker(embedq.db) as host:
        host.wait_until_served()
        with Broker(embedq.db, role="client", **SETTINGS) as client:
            declare(client)
    rules = [("name", "card"), ("pattern", r"key=\w+"), ("position", "1:pay")]
    assert [tuple(each.values()) for each in embedq.json("redaction", "list")["rules"]] == rules
    salvage(embedq.db, tmp_path / "new.db")
    with closing(sqlite3.connect(tmp_path / "new.db")) as db:
        assert db.execute("SELECT kind,rule FROM redaction").fetchall() == rules
    embedq.ok("redaction", "clear")
    assert embedq.json("redaction", "list") == {"rules": []}


@pytest.mark.parametrize("value", [1, [1], [""], "a,,b"])
def test_invalid_names_are_refused(value):
    with pytest.raises(InvalidOption, match="redact_args"):
        Broker(":memory:", redact_args=value)


def test_redact_args_of_the_reader_alone_hides_positional_arguments(embedq, monkeypatch):
    paid, _, delayed = run_application(embedq.db)
    monkeypatch.setenv("EMBEDQ_REDACT_ARGS", "card,note")
    for command in [("jobs", "show", paid), ("jobs", "list"), ("peek", "pay", "--full")]:
        assert_hidden(embedq.ok(*command), command)
    assert embedq.json("jobs", "list", "--search", "card=4111-1111")["jobs"] == []
    path = str(embedq.db)
    connect = partial(open_backend, GlobalOptions(db=path))
    with closing(FileSource(path, connect, redact_args=["card", "note"])) as source:
        client = Client(Dashboard(source, AccessPolicy(token=TOKEN)))
        for page in ("/jobs", f"/job?id={delayed}"):
            assert_hidden(client.get(page).text, page)
            assert "order-8" in client.get(page).text
    with Broker(embedq.db) as broker:
        assert broker.jobs.search("4111-1111").jobs == []
        assert [job.id for job in broker.jobs.search("order-8").jobs] == [delayed]


def test_export_hides_the_arguments_of_the_reader_in_errors(embedq, monkeypatch):
    with Broker(embedq.db) as broker:
        broker.queue("pay", retain="1d")
    run_application(embedq.db)
    monkeypatch.setenv("EMBEDQ_REDACT_ARGS", "card,note")
    for option in ("--dead", "--history"):
        rows = [json.loads(line) for line in embedq.ok("export", "pay", option).splitlines()]
        (failed,) = [row for row in rows if row["error_type"]]
        assert failed["error_message"] == "card [hidden] with [hidden]"
        assert_hidden(f"{failed['traceback']} {failed.get('detail')}", option)
