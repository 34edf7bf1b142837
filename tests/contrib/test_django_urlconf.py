"""A worker process imports the URLconf if the application has."""

import sys

import pytest

from tests.processes import run

pytestmark = pytest.mark.slow

SETTINGS = """
SECRET_KEY, ROOT_URLCONF = "test", "urls"
INSTALLED_APPS = ["embedq.contrib.django"]
EMBEDQ = {"PATH": "q.db", "DURABILITY": "normal"}
"""
JOBS = """
import sys
from embedq.contrib.django import broker

receivers = []

@broker.job(pool="process", concurrency=1)
def has_urls():
    return "urls" in sys.modules or bool(receivers)
"""
URLS = """
from multiprocessing import parent_process
from jobs import broker, has_urls, receivers
receivers.append("connected by a complete or partial import")
"""
MAIN = """
import django
django.setup()
from jobs import broker, has_urls
{imports}
if not broker.running:
    broker.start()
print(has_urls.enqueue().result(60), len(broker.jobs.list()))
broker.stop()
"""


@pytest.fixture
def run_project(tmp_path, monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")

    def run_project(urls, imports="import urls", settings=""):
        files = {"settings": SETTINGS + settings, "jobs": JOBS, "urls": URLS + urls}
        for name, text in files.items():
            (tmp_path / f"{name}.py").write_text(text)
        command = [sys.executable, "-W", "error", "-c", MAIN.format(imports=imports)]
        result = run(command, cwd=tmp_path, capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip(), result.stderr

    return run_project


@pytest.mark.parametrize("urls", ["", "broker.start()"])
def test_worker_imports_the_urlconf(run_project, urls):
    assert run_project(urls) == ("True 1", "")


def test_setting_disables_the_import(run_project):
    assert run_project("", settings="EMBEDQ_IMPORT_URLCONF = False") == ("False 1", "")


def test_hook_in_the_urlconf_prevents_the_start_of_a_worker(run_project):
    urls = """
import os
broker.on_worker_start(lambda: parent_process() and 1 / 0)
broker.on("worker_refused", lambda event: (print(event.fields["error"], flush=True), os._exit(0)))
"""
    output, _ = run_project(urls)
    assert "on_worker_start(urls.<lambda>)" in output
    assert "import_in_workers=True" in output


def test_urlconf_can_register_a_hook_for_workers(run_project):
    assert run_project("broker.on_worker_stop(dict, import_in_workers=True)") == ("True 1", "")


def test_worker_skips_a_urlconf_that_the_application_has_not_imported(run_project):
    assert run_project("", imports="") == ("False 1", "")


@pytest.mark.parametrize(
    ("urls", "calls", "reason"),
    [
        ("has_urls.enqueue()", 2, "uses the broker"),
        ("if parent_process(): raise SystemExit(3)", 1, "SystemExit: 3"),
        ("if parent_process(): import missing", 1, "ModuleNotFoundError"),
        ("broker.__enter__()", 1, "URLconf"),
    ],
)
def test_failed_import_is_only_a_warning(run_project, urls, calls, reason):
    output, log = run_project(urls)
    assert output == f"False {calls}"
    assert log.count(reason) == 1
