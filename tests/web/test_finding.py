"""What a list shows can be searched, and the filter form explains invalid values."""

import html
import re

import pytest

import embedq.web
from embedq import Broker, Reject, RetryPolicy
from embedq.testing import Sandbox
from embedq.web import short_ids
from tests.web.harness import TOKEN, Client, dead_letter, links, text_of


@pytest.fixture
def box(sandbox_storage):
    with Sandbox() as active:
        yield active


@pytest.fixture
def broker(box, path):
    return Broker(path, redact_args=["password"], redact=[r"sk-\w+"])


@pytest.fixture
def ship(broker):
    @broker.job(name="ship", retry=RetryPolicy(2, base="1h", cap="1h", jitter="none"))
    def job(order, value=None, password="", *rest, error=""):
        if error:
            raise (Reject if error == "rejected" else ValueError)(error)

    return job


def rows(page):
    return re.findall(r'<tr data-id="(.*?)"', page)


def cell(page, row_id, pattern):
    """Return the text of an element in a row, as a user would copy it."""
    row = re.search(rf'(?s)<tr data-id="{row_id}".*?</tr>', page)[0]
    return html.unescape(re.sub("<.*?>", "", re.search(pattern, row)[1]))


ARGUMENTS = '<code class="line">(.*?)</code>'
SHORT_ID = '<code class="id".*?>(.*?)</code>'
ERROR = '<small class="line error">(?:Failed <time.*?</time>: )?(.*?)</small>'
VALUES = [
    "Ann Lee",
    'say "hi", a=b\\c\nnext',
    "Zoë\xa0Ångström\u200bx",
    [1, 2.5, 0.00001, 1e22, True, None],
    {"city": "Köln", "zip": [50667], "": {}},
    "long" * 100,
    "y" * 177,  # the text is cut within the next parameter's name
    "key sk-123abc end",
]


@pytest.mark.slow
def test_whatever_a_list_shows_for_a_job_finds_it(client, broker, box, ship):
    handles = [ship.enqueue(4711, value, "hunter2", 7, 8) for value in VALUES]
    handles += [
        ship.enqueue(order=4711, error=text)
        for text in ("rejected", "no\xa0stock, id=5, " + "reason=" + "z" * 200)
    ]
    box.run_until_idle()
    handles.append(ship.using(delay="1d").enqueue(4711, "waiting"))
    other = ship.enqueue(47110)
    jobs, queue = client.page("/jobs"), client.page("/queue", name=other.status().queue)
    for handle in handles:
        texts = [cell(jobs, handle.id, each) for each in (ARGUMENTS, SHORT_ID)]
        if handle.status().error:
            texts.append(cell(jobs, handle.id, ERROR))
        if handle.id in rows(queue):
            texts.append(cell(queue, handle.id, ARGUMENTS))
        for text in texts:
            for copied in {text, *text.split()}:
                if "hidden" not in copied or "=" in copied or " " in copied:
                    assert handle.id in rows(client.page("/jobs", search=copied)), copied
            assert handle.id in client.page("/search", q=text), text
    assert rows(client.page("/jobs", search="order=4711,")) == [h.id for h in reversed(handles)]
    for text in ('"order": 47110', "order=47110,"):  # no comma follows its only argument
        assert rows(client.page("/jobs", search=text)) == [other.id]


def test_redacted_values_cannot_be_searched(client, ship):
    ship.enqueue(1, "sk-123abc", "hunter2")
    ship.enqueue(2, password="hidden")
    for text in (
        *("hunter2", '"hunter2",', 'password="hunter2"', 'password="hun…', "hun…", "sk-123…"),
        *('value="sk-123abc",', "hidden", 'password="[hid…', "password=hidden,"),
    ):
        assert rows(client.page("/jobs", search=text)) == [], text


def test_copied_marker_selects_only_jobs_that_show_it(client, ship):
    handle = ship.enqueue(1, "sk-123abc")
    for value in ("+49 30 123", "", "hidden"):
        ship.enqueue(1, value)
    for text in ('value="[hidden]"', "value=[hidden]", '"[hidden]"', "ship [hidden]"):
        assert rows(client.page("/jobs", search=text)) == [handle.id], text


def test_short_ids_of_messages_and_dead_letters(client, orders, request):
    dead, waiting = dead_letter(orders, "dead"), orders.put("waiting").id
    for has_jobs in (False, True):
        if has_jobs:
            request.getfixturevalue("ship").enqueue(1)
        assert client.get("/search", q=f"…{dead[-8:]}").url.path == "/dead/letter"
        assert client.get("/search", q=waiting[-8:].upper()).url.params["id"] == waiting
        assert links(client.page("/jobs", search=f"…{dead[-8:]}"), "/message") == [
            f"/message?id={dead}"
        ]
        assert "No matching" in client.page("/search", q="0123abcd")


def test_unfinished_search_for_a_short_id_can_be_continued(client, orders, monkeypatch):
    monkeypatch.setattr(short_ids, "_WINDOW", 2)
    monkeypatch.setattr(short_ids, "_SEARCH_S", 0)
    wanted = [orders.put(number).id for number in range(5)][2]
    assert "Continue searching" in client.page("/search", q=wanted[-8:])
    assert client.all_rows(f"/search?q={wanted[-8:]}") == [wanted]


def test_text_that_is_part_of_a_queue_name_links_to_the_jobs(client, orders, ship):
    orders.put(1)
    handle = ship.enqueue("order")
    assert rows(client.follow(client.page("/search", q="order"), "/jobs")) == [handle.id]


def test_name_filter_is_exact_and_offers_the_known_names(client, broker, ship):
    broker.job(name="ship_later")(lambda: None).enqueue()
    handle = ship.enqueue(1)
    page = client.page("/jobs", name="ship")
    assert rows(page) == [handle.id]
    assert re.search('<input name="name" [^>]*value="ship"', page)
    assert '<option value="ship_later">' in page


def test_list_shows_when_a_job_failed(client, box, ship):
    failed, retrying = (ship.enqueue(1, error=text) for text in ("rejected", "timeout"))
    box.advance("10m")
    page = client.page("/jobs")
    for handle in (failed, retrying):
        assert cell(page, handle.id, 'error">(.*?):\\s') == "Failed 10m ago"


def test_schedule_filter_selects_redriven_runs_and_applies_to_actions(client, broker, box, ship):
    for name in ("eu", "eu-west"):
        broker.jobs.set_schedule(name, ship, every="1h", args=[name], kwargs={"error": "rejected"})
    box.advance("1h")
    question = client.page("/jobs/redrive", all=1, schedule="eu")
    page = client.submit(question).text
    (redriven,) = broker.jobs.list(state="queued")
    assert (redriven.args, rows(page)) == (["eu"], [redriven.id])


def test_large_arguments_are_not_an_empty_cell(client, ship):
    handle = ship.enqueue(4711, "x" * 200_000)
    for params in ({}, {"search": "order=4711,"}):
        assert "16 KiB" in cell(client.page("/jobs", **params), handle.id, ARGUMENTS)


@pytest.mark.parametrize(
    ("params", "problem"),
    [
        ({"since": "2028-01-01T10:00", "until": "2027-01-01T09:00"}, "From is later than To"),
        ({"since": "monday"}, "From must be a time such as"),
        ({"until": "0001-01-01T00:00+05:00"}, "To must be a time such as"),
        ({"period": "2h"}, "one of: 1h"),
        ({"state": "lost"}, "one of: all"),
        ({"parent": "<b>"}, "Job id '<b>'"),
        ({"before": "x"}, "whole number"),
        ({"search": "x" * 201}, "at most 200 characters"),
    ],
    ids=range(8),
)
def test_invalid_filter_keeps_the_form(path, params, problem):
    with Broker(path) as broker:
        client = Client(embedq.web.app(broker, token=TOKEN))
        response = client.get("/jobs", **{"search": "smtp", "name": "ship", **params})
    form = re.search('(?s)<form id="filters".*?</form>', response.text)[0]
    assert response.status_code == (404 if "parent" in params else 400)
    assert problem in text_of(response.text)
    kept = {params.get("search", "smtp"), "ship", *re.findall(r"202\S+:00", str(params))}
    assert kept <= set(re.findall('value="(.*?)"', form))
    assert 'type="hidden"' not in form  # the user could not correct such a field
