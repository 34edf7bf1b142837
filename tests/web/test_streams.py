"""Supervised streams in the dashboard and the HTTP API."""

import pytest

from tests.streams import Streams, wait_for
from tests.web.api_harness import Api, assert_problem
from tests.web.browser import open_page
from tests.web.harness import crawl, text_of


@pytest.fixture
def streams(monkeypatch):
    return Streams(monkeypatch)


@pytest.mark.slow
@pytest.mark.system
def test_restart_a_failed_stream_and_pause_it_in_the_browser(broker, dashboard, streams):
    errors = [OSError("the <b>sink</b> is down")] * 3

    def prepare(query):
        if errors:
            raise errors.pop()
        query.complete_batch(7, 12)

    streams.declare(broker, prepare=prepare)
    with open_page(dashboard) as page:
        page.keyboard.type("gt")
        row = page.locator("tr", has_text="totals")
        row.get_by_text("Failed", exact=True).wait_for()
        assert "OSError: the <b>sink</b> is down" in row.inner_text()
        row.get_by_role("button", name="Restart").click()
        row.get_by_text("batch 7, 12 rows").wait_for()
        row.get_by_role("button", name="Pause").click()
        row.get_by_text("Paused", exact=True).wait_for()
        assert streams.active == []
        row.get_by_role("button", name="Resume").click()
        row.get_by_text("Running", exact=True).wait_for()


def test_no_link_leads_to_the_internal_queue(broker, client, streams):
    streams.declare(broker)
    wait_for(broker, state="running")
    pages = crawl(client)
    assert "Running here" in text_of(pages["/workers"])
    assert [url for url in pages if url.startswith(("/queue", "/message"))] == []
    assert client.post("/stream/pause", name="other").status_code == 404


@pytest.mark.parametrize("interface", [Api.asgi, Api.wsgi])
def test_the_api_controls_only_the_streams_that_it_may_access(broker, streams, interface):
    for name in ("shop/totals", "audit"):
        streams.declare(broker, name)
        wait_for(broker, name, state="running")
    api = interface(broker, api_jobs=["stream:shop/*", "audit"])
    [listed] = api.request("GET", "/streams").json()["streams"]
    assert (listed["name"], listed["state"]) == ("shop/totals", "running")
    schemas = api.request("GET", "/openapi.json").json()["components"]["schemas"]
    assert [*listed] == [*schemas["Stream"]["properties"]]
    for action, starts in (("pause", 1), ("resume", 2), ("restart", 3)):
        assert api.request("POST", f"/streams/shop/totals/{action}").status_code == 200
        state = "paused" if action == "pause" else "running"
        wait_for(broker, "shop/totals", state=state, starts=starts)
    assert_problem(api.request("POST", "/streams/audit/pause"), 404, "name")
    assert_problem(api.request("POST", "/streams/shop/totals/remove"), 404, "action")
    read_only = interface(broker, api_jobs=["*"], read_only=True)
    assert_problem(read_only.request("POST", "/streams/audit/pause"), 403)
