"""The dashboard in a Django project, under real WSGI and ASGI servers."""

import sys
from contextlib import contextmanager

import httpx
import pytest

from embedq import Broker
from tests.app.web_server import run_server
from tests.processes import TIMEOUT_S, run
from tests.web.api_harness import API, OPTIONS, declare_shop
from tests.web.harness import BEARER, TOKEN, fill_every_field
from tests.web.mounts import assert_api_works, assert_guards_hold, follow_everything

pytestmark = pytest.mark.slow

SETTINGS = """
SECRET_KEY, ROOT_URLCONF, ALLOWED_HOSTS, STATIC_URL = "test", "urls", ["127.0.0.1"], "/static/"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
INSTALLED_APPS = [
    *(f"django.contrib.{name}" for name in "admin auth contenttypes sessions messages".split()),
    "embedq.contrib.django",
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.auth.middleware.LoginRequiredMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
EMBEDQ = {"PATH": "../q.db", "DURABILITY": "normal"}
"""
URLS = f"""
from django.contrib import admin
from django.contrib.auth.views import LoginView
from django.urls import include, path, reverse
from embedq.contrib.django.dashboard import dashboard_urls

urlpatterns = [
    path("admin/", admin.site.urls),
    path("login/", LoginView.as_view(template_name="admin/login.html")),
    path("ops/queues/", include("embedq.contrib.django.urls")),
    path("view/", include(dashboard_urls(read_only=True, token={TOKEN!r}), namespace="view")),
    path("hooks/", include(dashboard_urls(**{OPTIONS!r}), namespace="hooks")),
]
"""
APPLICATION = """
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
asgi, wsgi = get_asgi_application(), get_wsgi_application()

# With --preload, the master has used the dashboard before it forks.
from django.test import Client
from django.urls import reverse
assert reverse("embedq:dashboard") == "/ops/queues/"
if "gunicorn" in __import__("sys").modules:
    assert Client(headers={"host": "127.0.0.1"}).get("/view/healthz").status_code == 200
"""
USERS = """
import application
from django.contrib.auth.models import User
from django.core.management import call_command
call_command("migrate", verbosity=0)
User.objects.create_user("staff", password="secret", is_staff=True)
User.objects.create_user("customer", password="secret")
"""
SERVERS = {
    "wsgi": ["gunicorn", "--preload", "-w", "2", "-b", "127.0.0.1:PORT", "application:wsgi"],
    "asgi": ["uvicorn", "--port", "PORT", "--no-access-log", "application:asgi"],
}
PREFIX = "/ops/queues"


@contextmanager
def serve_project(folder, server):
    """Yield the host of the project's queues, and the URL of its server."""
    site = folder / "site"
    site.mkdir()
    for name, text in (("settings", SETTINGS), ("urls", URLS), ("application", APPLICATION)):
        (site / f"{name}.py").write_text(text)
    assert run([sys.executable, "-c", USERS], cwd=site).returncode == 0
    with Broker(folder / "q.db", durability="normal") as broker:
        broker.wait_until_served()
        with run_server(site, SERVERS[server], PYTHONDONTWRITEBYTECODE="") as (_, port):
            yield broker, f"http://127.0.0.1:{port}"


def sign_in(http, url, user):
    http.get(url)
    form = {"username": user, "password": "secret"}
    return http.post(url, data=form | {"csrfmiddlewaretoken": http.cookies["csrftoken"]})


def assert_only_staff_have_access(http, queue):
    assert http.get(f"{PREFIX}/healthz").text == "ok\n"
    assert http.get(f"{PREFIX}/metrics").status_code == 302
    forged = {"Cookie": f"embedq_csrf={'0' * 32}"}
    form = {"queue": queue.name, "csrf": "0" * 32}
    response = http.post(f"{PREFIX}/queue/pause", data=form, headers=forged)
    assert response.headers["location"] == f"/admin/login/?next={PREFIX}/"
    assert not queue.stats().paused

    assert sign_in(http, "/login/", "customer").status_code == 302
    assert http.get(f"{PREFIX}/").status_code == 403
    http.cookies.clear()
    login = http.get(f"{PREFIX}/jobs").headers["location"]
    assert sign_in(http, login, "staff").headers["location"] == f"{PREFIX}/jobs"


@pytest.mark.parametrize("server", SERVERS)
def test_dashboard_behind_the_staff_login(tmp_path, server):
    with (
        serve_project(tmp_path, server) as (broker, url),
        httpx.Client(base_url=url, timeout=TIMEOUT_S) as http,
    ):
        orders = broker.queue("orders")
        assert "embedq_" in http.get("/view/metrics", headers=BEARER).text
        response = http.post("/view/queue/pause", data={"queue": "orders"}, headers=BEARER)
        assert "read-only" in response.text
        http.cookies.clear()
        assert_only_staff_have_access(http, orders)
        assert_guards_hold(http, PREFIX, orders)
        declare_shop(broker).approve.enqueue()
        assert_api_works(http, "/hooks", API)
        fill_every_field(broker, "näme/?", "value")
        follow_everything(http, PREFIX)
