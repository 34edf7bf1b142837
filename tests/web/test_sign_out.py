"""A session that was signed out is refused, also by other dashboards of the database."""

import subprocess
import sys
from contextlib import closing, contextmanager
from functools import partial

import pytest

import embedq.web
from embedq import Broker
from embedq.access.status_reader import open_reader
from embedq.cli.database import open_backend
from embedq.cli.options import GlobalOptions
from embedq.storage.read import browse
from embedq.web.application import Dashboard
from embedq.web.security import AccessPolicy
from embedq.web.source import FileSource
from tests import released
from tests.postgres_tools import outage
from tests.web.harness import TOKEN, Client


@contextmanager
def standalone(location, **options):
    opener = partial(open_backend, GlobalOptions(db=str(location)))
    with closing(FileSource(str(location), opener)) as source:
        yield Dashboard(source, AccessPolicy(token=TOKEN, **options))


class Browser(Client):
    """A signed-in client, with a copy of its cookies."""

    def __init__(self, dashboard):
        super().__init__(dashboard, headers={})
        self.page("/", token=TOKEN)
        self.copied = dict(self.http.cookies)

    def sign_out(self):
        """Return whether the sign-out was stored."""
        response = self.post("/logout", csrf=self.copied["embedq_csrf"])
        assert "embedq_session" not in self.http.cookies
        return 'role="status"' not in response.text

    def copy(self, dashboard):
        client = Client(dashboard, headers={})
        client.http.cookies.update(self.copied)
        return client

    def status_at(self, dashboard):
        return self.copy(dashboard).get("/").status_code


def test_copied_cookie_can_neither_read_nor_act(dashboard, orders, clock, monkeypatch):
    monkeypatch.setattr("embedq.web.security.SystemClock", lambda: clock)  # the same second
    leaving, staying = Browser(dashboard), Browser(dashboard)
    assert leaving.post("/logout", csrf="0" * 32).status_code == 403
    assert leaving.status_at(dashboard) == 200
    assert leaving.sign_out()
    assert (leaving.status_at(dashboard), staying.status_at(dashboard)) == (401, 200)
    fields = {"queue": orders.stats().name, "csrf": leaving.copied["embedq_csrf"]}
    assert leaving.copy(dashboard).post("/queue/pause", **fields).status_code == 401
    assert not orders.paused
    assert leaving.copy(dashboard).get("/session").status_code == 401
    leaving.page("/", token=TOKEN)


@pytest.mark.parametrize("read_only", [True, False])
def test_sign_out_is_stored_through_a_running_host(location, read_only):
    with Broker(location) as broker, standalone(location, read_only=read_only) as first:
        broker.wait_until_served()
        mounted = embedq.web.app(broker, token=TOKEN)
        leaving, staying = Browser(first), Browser(first)
        assert leaving.status_at(mounted) == 200
        assert leaving.sign_out()
        assert (leaving.status_at(mounted), staying.status_at(mounted)) == (401, 200)
    with standalone(location, read_only=read_only) as restarted:
        assert (leaving.status_at(restarted), staying.status_at(restarted)) == (401, 200)


@pytest.mark.parametrize("read_only", [True, False])
def test_only_a_writable_dashboard_opens_a_stopped_database(location, read_only):
    with Broker(location) as broker:
        broker.queue("orders").put(1)
    with standalone(location, read_only=read_only) as first, standalone(location) as second:
        browser = Browser(first)
        assert browser.sign_out() is not read_only
        assert browser.status_at(first) == 401
        assert browser.status_at(second) == (200 if read_only else 401)
    assert open_reader(str(location)).read(browse.epoch) == (1 if read_only else 2)


@pytest.mark.slow
def test_sign_out_does_not_migrate_a_database(storage, path, tmp_path, request):
    location = request.getfixturevalue("postgres").new_schema() if storage.is_postgres else path
    environment = released.environment(tmp_path / "release", "0.10.0")
    put = [sys.executable, "-m", "embedq", "--db", str(location), "put", "orders", "1"]
    subprocess.run(put, env=environment, cwd=tmp_path, check=True)
    with standalone(location) as dashboard:
        browser = Browser(dashboard)
        assert not browser.sign_out()
        assert browser.status_at(dashboard) == 401
    assert open_reader(str(location)).needs_migration


def test_session_shows_no_data_in_an_outage_and_can_be_signed_out(postgres, postgres_url):
    with Broker(postgres_url) as broker:
        broker.queue("orders").put(1)
    with standalone(postgres_url) as dashboard:
        browser = Browser(dashboard)
        with outage(postgres):
            response = browser.get("/")
            assert (response.status_code, "/logout" in response.text) == (503, True)
            assert not browser.sign_out()
        assert browser.status_at(dashboard) == 401


def test_record_is_deleted_only_after_its_session_has_expired(location, clock, monkeypatch):
    monkeypatch.setattr("embedq.web.security.SystemClock", lambda: clock)
    with Broker(location) as broker:
        dashboard = embedq.web.app(broker, token=TOKEN)
        browsers, counts = [], []
        for seconds in (0, 30 * 86_400 - 1, 1):
            clock.advance(seconds)
            browsers.append(Browser(dashboard))
            assert browsers[-1].sign_out()
            assert {each.status_at(dashboard) for each in browsers} == {401}
            counts.append(sum("signed_out:" in key for key in open_reader(str(location)).meta))
    assert counts == [1, 2, 2]
