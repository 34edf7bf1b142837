"""In Django's test environment, brokers use temporary databases without any setting."""

import os
import sys

import pytest

from embedq import Broker
from tests.processes import run

pytestmark = pytest.mark.slow

FILES = {
    "settings.py": """
SECRET_KEY = "test"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "real.db"}}
INSTALLED_APPS = ["shop", "embedq.contrib.django"]
EMBEDQ = {"PATH": "q.db", "DURABILITY": "normal"}
""",
    "shop/__init__.py": "",
    "shop/tasks.py": """
from embedq import Broker
from embedq.contrib.django import broker

own = Broker("own.db", durability="normal")
own.settings  # resolved before the test environment
broker.queue("orders").stats()  # opened before it
""",
    "shop/tests.py": """
import atexit, os, subprocess, sys
from django.test import SimpleTestCase, TestCase
from embedq.testing import Sandbox
from shop.tasks import broker, own

PUT = "import embedq; embedq.Broker('own.db').queue('{}').put(1)"
atexit.register(own.queue("orders").put, "at exit")

class First(TestCase):
    def test(self):
        name = type(self).__name__
        subprocess.run([sys.executable, "-c", PUT.format(name)], check=True)
        self.assertEqual(own.queue(name).stats().length, 1)
        with Sandbox():
            self.assertEqual(own.queue(name).stats().length, 0)
        for each in (broker, own):
            each.queue("orders").put(name)

class Second(First): pass

class WithoutDatabase(SimpleTestCase):
    def test(self):
        for each in (broker, own):
            each.queue("orders").put("simple")
""",
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    for folder in ("shop", "temporary"):
        (tmp_path / folder).mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    return tmp_path


STARTUP = {
    "shop/apps.py": """
import subprocess, sys, threading
from django.apps import AppConfig

class Shop(AppConfig):
    name = "shop"

    def ready(self):
        from django.conf import settings
        if "embedq.contrib.django" in settings.INSTALLED_APPS:
            put = "import embedq; embedq.Broker('own.db').queue('orders').put(1)"
            subprocess.run([sys.executable, "-c", put], check=True)
        from embedq.contrib.django import start
        from shop.tasks import broker, double, own
        thread = threading.Thread(target=own.queue("orders").put, args=["thread"])
        thread.start()
        thread.join()
        broker.queue("orders").put("ready")
        start()
        assert double.enqueue(2).result() == 4
""",
    "shop/tasks.py": """
from embedq import Broker
from embedq.contrib.django import broker

own = Broker("own.db", durability="normal")
double = broker.job(lambda number: 2 * number, name="double")
broker.queue("real").consumer(lambda _: None)
""",
    "shop/tests.py": """
from django.test import TestCase
from shop.tasks import broker, own

own.queue("orders").put("import")

class First(TestCase):
    def test(self):
        self.assertFalse(broker.running)
        self.assertNotIn("ready", [each.body for each in broker.queue("orders").peek()])
        broker.queue("orders").put("test")
""",
}


def write_startup_project(project):
    for name, text in STARTUP.items():
        (project / name).write_text(text)
    with Broker(project / "q.db") as broker:
        broker.queue("real").put(1)


def real_lengths(project):
    with Broker(project / "q.db") as broker:
        return [broker.queue(name).stats().length for name in ("real", "orders")]


def run_tests(project, *arguments):
    variables = {"DJANGO_SETTINGS_MODULE": "settings", "TMPDIR": str(project / "temporary")}
    command = [sys.executable, "-m", *arguments]
    done = run(command, env=os.environ | variables, capture_output=True, text=True)
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stdout + done.stderr
    assert not (project / "own.db").exists()
    assert not list((project / "temporary").glob("embedq-test-*"))


@pytest.mark.parametrize(
    "command",
    [
        "django test shop",
        "django test shop --parallel=2",
        "django test shop.tests.WithoutDatabase",
        "pytest shop/tests.py",
    ],
)
def test_real_queues_stay_empty(project, command):
    run_tests(project, *command.split())
    with Broker(project / "q.db") as broker:
        assert broker.queue("orders").stats().length == 0


def test_project_without_the_embedq_application(project):
    settings = project / "settings.py"
    settings.write_text(settings.read_text().replace(', "embedq.contrib.django"', ""))
    (project / "shop/tasks.py").write_text(
        "from embedq import Broker\nbroker = own = Broker('own.db')\nown.settings"
    )
    (project / "shop/__init__.py").write_text("from shop import tasks")
    run_tests(project, "django", "test", "shop.tests.WithoutDatabase")


@pytest.mark.parametrize("has_application", [True, False])
@pytest.mark.parametrize("command", ["django test shop", "pytest shop/tests.py"])
def test_startup_and_collection_do_not_use_the_real_queues(project, command, has_application):
    write_startup_project(project)
    if not has_application:
        settings = project / "settings.py"
        settings.write_text(settings.read_text().replace(', "embedq.contrib.django"', ""))
    run_tests(project, *command.split())
    assert real_lengths(project) == [1, 0]


def test_xdist_workers_do_not_share_the_queues_of_the_startup(project):
    (project / "shop/tests.py").write_text(
        "from shop.tasks import own\n"
        "def test(worker_id):\n"
        "    own.queue('orders').put(worker_id)\n"
        "    assert own.queue('orders').stats().length == 1\n"
    )
    run_tests(project, "pytest", "shop/tests.py", "-n2", "--dist=each")


def test_other_program_with_the_argument_test_uses_the_real_queues(project):
    (project / "program.py").write_text(
        "import django, django.core.management\n"
        "django.setup()\n"
        "from shop.tasks import broker\n"
        "broker.queue('orders').put(1)\n"
    )
    run_tests(project, "program", "test")
    assert real_lengths(project) == [0, 1]


def test_own_command_named_test_uses_the_real_queues(project):
    (project / "shop/management/commands").mkdir(parents=True)
    (project / "shop/management/commands/test.py").write_text(
        "from django.core.management import BaseCommand\n"
        "from shop.tasks import broker\n"
        "class Command(BaseCommand):\n"
        "    def handle(self, **options):\n"
        "        broker.queue('orders').put(1)\n"
    )
    run_tests(project, "django", "test")
    assert real_lengths(project) == [0, 1]


def test_pytest_without_django_settings_uses_the_real_queues(project, monkeypatch):
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    (project / "test_plain.py").write_text(
        "import django.test, embedq\ndef test(): embedq.Broker('q.db').queue('orders').put(1)"
    )
    run([sys.executable, "-m", "pytest", "test_plain.py"], check=True, capture_output=True)
    assert real_lengths(project) == [0, 1]
