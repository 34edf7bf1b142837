"""A batch in the JSON API and on the dashboard."""

import pytest

import embedq.web
from tests.processes import TIMEOUT_S
from tests.web.api_harness import Api, assert_problem, declare_shop
from tests.web.event_streams import parse
from tests.web.harness import TOKEN, Client, text_of


@pytest.fixture
def shop(broker):
    return declare_shop(broker)


@pytest.mark.parametrize("interface", ["asgi", "wsgi"])
def test_status_and_last_event_have_the_results_in_order(broker, shop, interface):
    api = getattr(Api, interface)(broker)
    batch = broker.jobs.enqueue_batch([shop.add.call(1, 2), shop.echo.call((None, "a"))])
    status = api.status(batch.id, wait=TIMEOUT_S)
    assert (status["state"], status["result"]) == ("succeeded", [3, [None, "a"]])
    [event] = parse(api.request("GET", f"/jobs/{batch.id}/events").text.splitlines())
    assert event == {"id": "end", "data": status}


def test_batch_without_calls_has_counts_and_an_empty_result(broker):
    status = Api.asgi(broker).status(broker.jobs.enqueue_batch([]).id)
    assert status["result"] == []
    assert status["children"] == {"total": 0, "succeeded": 0, "failed": 0}


@pytest.mark.parametrize("api_jobs", [["shop.*"], ["shop.*", "embedq.batch"]])
def test_batch_with_a_hidden_call_is_missing(broker, shop, api_jobs):
    api = Api.asgi(broker, api_jobs=api_jobs)
    batch = broker.jobs.enqueue_batch([shop.add.call(1, 2), shop.wipe.using(delay="1h").call()])
    assert_problem(api.request("GET", f"/jobs/{batch.id}"), 404, "id")
    assert_problem(api.request("GET", f"/jobs/{batch.id}/events"), 404, "id")
    assert_problem(api.cancel(batch.id), 404, "id")
    assert batch.status().state == "suspended"


def test_cancel_ends_a_batch(broker, shop):
    batch = broker.jobs.enqueue_batch([shop.add.using(delay="1h").call(1, 2)])
    assert Api.asgi(broker).cancel(batch.id).json()["state"] == "cancelled"


@pytest.mark.parametrize("count", [0, 1])
def test_page_does_not_show_null_as_the_result(broker, shop, count):
    batch = broker.jobs.enqueue_batch([shop.add.call(1, 2)] * count)
    batch.result(TIMEOUT_S)
    client = Client(embedq.web.app(broker, token=TOKEN))
    assert "null" not in text_of(client.page(f"/job?id={batch.id}"))
    assert "embedq.batch" in text_of(client.page("/jobs"))
