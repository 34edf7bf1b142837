"""The consumer processes of a Django test never use the project's real databases or email."""

import sqlite3
import sys
from contextlib import closing

import pytest

from tests.platforms import needs
from tests.processes import TIMEOUT_S, run

pytestmark = pytest.mark.slow

RUNNER = "--testrunner=embedq.contrib.django.test.DiscoverRunner"
FILES = {
    "manage.py": """
import os, sys
if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    from django.core.management import execute_from_command_line
    execute_from_command_line(sys.argv)
""",
    "settings.py": """
import os
SECRET_KEY = "test"
DATABASES = {
    alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": "real.db", "TEST": test}
    for alias, test in {
        "default": {"NAME": "test.db"},
        "second": {"NAME": "second.db"},
        "replica": {"MIRROR": "default"},
        "memory": {},
        "unused": {"NAME": "unused.db"},
    }.items()
}
DATABASES["default"]["NAME"] = os.environ.get("SHOP_DATABASE", "real.db")
INSTALLED_APPS = ["shop", "embedq.contrib.django"]
EMBEDQ = {"PATH": "q.db", "DURABILITY": "normal"}
EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
EMAIL_FILE_PATH = "sent"
""",
    "shop/__init__.py": "",
    "shop/tasks.py": """
import os
from django.core.exceptions import ImproperlyConfigured
from django.core.mail import send_mail
from django.db import connections
from embedq.contrib.django import broker

def files():
    assert send_mail("subject", "text", "shop@example.com", ["ann@example.com"]) == 1
    found = {}
    for alias in connections:
        try:
            with connections[alias].cursor() as cursor:
                file = cursor.execute("PRAGMA database_list").fetchone()[2]
                found[alias] = os.path.basename(file)
        except ImproperlyConfigured as error:
            found[alias] = str(error)
    return found

in_process = broker.job(files, name="in_process", pool="process", concurrency=1)
in_thread = broker.job(files, name="in_thread")
""",
    "shop/tests.py": f"""
import glob, os, pathlib, subprocess, sys, time
from django.core.management import call_command
from django.db import connections
from django.test import TransactionTestCase
from shop.tasks import broker, in_process, in_thread

class Base(TransactionTestCase):
    databases = {{"default", "second", "replica", "memory"}}

    def check(self, handle):
        files = handle.result({TIMEOUT_S})
        for alias in ("default", "second", "replica"):
            self.assertEqual(files[alias], connections[alias].settings_dict["NAME"])
        self.assertIn("is in memory", files["memory"])
        self.assertIn("had no test database", files["unused"])
        self.assertFalse(os.path.exists("sent"), "the job has used the real email backend")

class Pool(Base):
    def test(self):
        with broker:
            self.check(in_process.enqueue())

class First(Pool):
    def setUp(self):
        pathlib.Path(type(self).__name__ + ".queues").write_text(str(broker.settings.path))
        deadline = time.monotonic() + {TIMEOUT_S}
        # Otherwise one process could run both tests.
        while len(glob.glob("*.queues")) < 2 and time.monotonic() < deadline:
            time.sleep(0.01)

class Second(First): pass

class Subprocess(Base):
    def consume(self, *arguments, **variables):
        command = [sys.executable, "manage.py", "runconsumers", "--burst", *arguments]
        subprocess.run(command, check=True, env=os.environ | variables)

    def test_project(self):
        handles = [in_thread.enqueue(), in_process.enqueue()]
        self.consume()
        for handle in handles:
            self.check(handle)

    def test_database_that_the_test_has_chosen(self):
        handle = in_thread.enqueue()
        self.consume("--queues=in_thread", SHOP_DATABASE="chosen.db")
        self.assertEqual(handle.result(0)["default"], "chosen.db")
""",
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "shop").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with closing(sqlite3.connect(tmp_path / "real.db")) as database:
        database.execute("CREATE TABLE orders (id)")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def run_tests(*arguments):
    command = [sys.executable, "manage.py", "test", "--noinput", *arguments]
    done = run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Ran 0 tests" not in done.stderr
    return done.stdout


def test_pool_under_the_default_runner():
    run_tests("shop.tests.Pool")


def test_pool_of_a_project_without_the_embedq_application(project):
    settings, tasks = project / "settings.py", project / "shop/tasks.py"
    settings.write_text(settings.read_text().replace(', "embedq.contrib.django"', ""))
    own = "import django, embedq; django.setup(); broker = embedq.Broker('q.db')"
    tasks.write_text(tasks.read_text().replace("from embedq.contrib.django import broker", own))
    run_tests("shop.tests.Pool")


# Django itself cannot open a SQLite test database file in a spawned test process.
@needs("a start method other than spawn by default")
@pytest.mark.parametrize("runner", [[], [RUNNER]], ids=["default", "embedq"])
def test_parallel_tests_have_their_own_databases_and_queues(project, runner):
    run_tests(*runner, "--parallel=2", "shop.tests.First", "shop.tests.Second")
    assert len({each.read_text() for each in project.glob("*.queues")}) == 2


@pytest.mark.parametrize("runner", [[], [RUNNER]], ids=["default", "embedq"])
def test_consumers_in_a_subprocess(runner):
    run_tests(*runner, "shop.tests.Subprocess")


PYTEST_FILE = f"""
import pytest
from shop.tasks import broker, in_process

def files():
    with broker:
        return in_process.enqueue().result({TIMEOUT_S})
"""
WITH_TEST_DATABASES = """
@pytest.mark.django_db(transaction=True)
def test_marked(embedq_tmp_databases):
    found = files()
    assert found["default"] == "test.db" and "had no test database" in found["second"]
"""
WITHOUT_TEST_DATABASES = """
@pytest.fixture(scope="session")
def django_db_setup():
    pass

def test_blocked(embedq_tmp_databases):
    assert "had no test database" in files()["default"]

def test_unblocked(embedq_tmp_databases, django_db_blocker):
    with django_db_blocker.unblock():
        assert files()["default"] == "real.db"

@pytest.mark.django_db
def test_marked(embedq_tmp_databases):
    found = files()
    assert found["default"] == "real.db" and "had no test database" in found["second"]
"""


@pytest.mark.parametrize(
    "tests", [WITH_TEST_DATABASES, WITHOUT_TEST_DATABASES], ids=["with", "without"]
)
def test_pytest_django_gives_workers_the_databases_that_the_test_may_use(project, tests):
    (project / "test_shop.py").write_text(PYTEST_FILE + tests)
    command = [sys.executable, "-m", "pytest", "--ds=settings", "test_shop.py"]
    done = run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


SANDBOX_TESTS = """
import pytest
from django.db import connection
from django.test import SimpleTestCase
from embedq import JobFailed
from shop.tasks import broker

@broker.job
def query():
    connection.cursor().execute("CREATE TEMP TABLE scratch(n)")

@broker.job
def plain():
    return 7

@broker.job
async def awaited():
    return 7

@pytest.mark.django_db(transaction=True)
def test_each_job_has_a_new_connection(embedq_sandbox):
    query.enqueue().result()
    query.enqueue().result()

def test_unmarked(embedq_sandbox, django_db_setup, django_db_blocker):
    with django_db_blocker.unblock():
        connection.ensure_connection()
    assert plain.enqueue().result() == awaited.enqueue().result() == 7
    with pytest.raises(JobFailed, match="Database access not allowed"):
        query.enqueue().result()

@pytest.mark.usefixtures("embedq_sandbox")
class TestWithoutDatabase(SimpleTestCase):
    def test_job(self):
        assert plain.enqueue().result() == 7
"""


def test_cleanup_skips_only_the_connections_that_pytest_django_blocks(project):
    (project / "test_shop.py").write_text(SANDBOX_TESTS)
    command = [sys.executable, "-m", "pytest", "--ds=settings", "test_shop.py"]
    done = run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
