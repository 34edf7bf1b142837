"""The quotas page of the dashboard."""

import pytest

import embedq.web
from embedq import Broker
from tests.metered import busy_quota
from tests.polling import wait_until
from tests.web.browser import open_page
from tests.web.harness import TOKEN, Client, crawl, links, text_of


@pytest.fixture
def vendor(broker):
    with busy_quota(broker) as quota:
        yield quota


@pytest.mark.usefixtures("vendor")
def test_queue_page_links_to_the_usage_of_its_quota(client):
    text = text_of(client.follow(client.page("/queue", name="embed"), "/quotas"))
    assert "All keys Limiting 30 of 1000/h 1 of 8 2" in text
    assert "acme Limiting unlimited 1 of 1 2" in text


def test_list_shows_the_busiest_keys_and_links_to_more(client, vendor):
    for number in range(7):
        vendor.set(key=f"tenant-{number}", concurrency=2)
    page = client.page("/quotas")
    assert "These are the 5 busiest keys" in page
    assert ("acme" in page, "tenant-3" in page, "tenant-4" in page) == (True, True, False)
    assert "tenant-6" in client.follow(page, "/quotas")


@pytest.mark.parametrize("target", [{}, {"key": "other"}, {"key": ""}])
def test_set_hold_and_reset_change_only_their_target(broker, client, vendor, target):
    def submit(path, **fields):
        response = client.submit(client.page(path, name="vendor", **target), **fields)
        assert response.status_code == 200, text_of(response.text)
        status = vendor.status(key=target.get("key", "other"))
        changed, other = (status.keys[0], status) if target else (status, status.keys[0])
        assert (other.overridden, other.held_until) == ([], None)
        return changed

    events = []
    broker.on("quota_changed", events.append)
    status = submit("/quota/set", rate=" 500/m ", concurrency="")
    assert (status.rate, status.overridden) == ("500/m", ["rate"])
    assert submit("/quota/set", rate="unlimited").rate is None
    assert submit("/quota/hold", duration="3600").held_until is not None
    assert submit("/quota/hold", duration="0").held_until is None
    assert submit("/quota/reset").overridden == []
    wait_until(lambda: events)
    assert {event.fields["by"] for event in events} == {"dashboard"}


def test_refused_input_is_shown_again_and_changes_nothing(client, vendor):
    before = vendor.status()
    for path, fields, expected in (
        ("/quota/set", {"rate": "<b>5", "concurrency": "3"}, 'value="&lt;b&gt;5"'),
        ("/quota/set", {"rate": " "}, "at least one new value"),
        ("/quota/set", {"key": "a", "rate_per_key": "1/s"}, "Use rate or concurrency"),
        ("/quota/hold", {"duration": "soon"}, 'value="soon"'),
        ("/quota/hold", {"duration": "9" * 400}, "Duration"),
        ("/quota/reset", {"key": "x" * 300, "ask_key": 1}, "at most 255 bytes"),
    ):
        response = client.post(path, name="vendor", **fields)
        assert (response.status_code, expected in response.text) == (400, True), fields
    assert vendor.status() == before
    response = client.post("/quota/set", name="vendr", rate="1/s")
    assert (response.status_code, "'vendor'?" in text_of(response.text)) == (404, True)
    assert client.get("/quotas", name="vendr").status_code == 404


def test_change_needs_the_csrf_token_and_a_writable_dashboard(broker, dashboard, vendor):
    browser = Client(dashboard, headers={})
    browser.page("/quotas", token=TOKEN)
    read_only = Client(embedq.web.app(broker, token=TOKEN, read_only=True))
    assert "/quota/" not in read_only.page("/quotas")
    for client in (browser, read_only):
        assert client.post("/quota/hold", name="vendor", duration="1h").status_code == 403
    assert vendor.status().held_until is None


@pytest.mark.parametrize("rule", [{"redact": ["sk_[a-z]+"]}, {"redact_args": ["tenant"]}])
def test_redacted_key_is_on_no_page_but_can_be_typed(path, rule):
    with Broker(path, **rule) as broker, busy_quota(broker, "sk_secret") as vendor:
        client = Client(embedq.web.app(broker, token=TOKEN))
        page = client.page("/quotas")
        assert ("[hidden]" in page, "sk_secret" in page) == (True, False)
        form = client.page(links(page, "/quota/hold")[1])
        response = client.submit(form, key="sk_secret", duration="1h")
        assert vendor.status().keys[0].held_until is not None
        assert "sk_secret" not in f"{response.url} {crawl(client, '/quotas')}"


def test_key_stays_text(broker, client):
    with busy_quota(broker, '<b>"\x1b\u202e'):
        page = client.page("/quotas")
        assert r"<code>&lt;b&gt;&#34;\x1b\u202e</code>" in page
        assert "<b>" not in page + client.page(links(page, "/quota/set")[1])


@pytest.mark.slow
@pytest.mark.system
def test_hold_and_raise_the_limit_of_a_key_in_the_browser(dashboard, vendor):
    with open_page(dashboard) as page:
        page.keyboard.type("gu")
        row, dialog = page.locator("tr", has_text="acme"), page.locator("#confirmation")
        row.get_by_role("link", name="Hold").click()
        dialog.get_by_label("Duration").fill("1h")
        page.keyboard.press("Enter")
        row.get_by_text("On hold").wait_for()
        row.get_by_role("link", name="Set", exact=True).click()
        dialog.get_by_label("Concurrency").fill("3")
        dialog.get_by_role("button", name="Set limits").click()
        row.get_by_text("1 of 3").wait_for()
        assert vendor.status().used == 30
        row.get_by_role("button", name="End hold").click()
        wait_until(lambda: vendor.status().running == 3)
