"""The outbox in a Django project, through a real manage.py."""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.outbox.marks import only_postgresql
from tests.processes import TIMEOUT_S, run

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]

FILES = {
    "settings.py": """
import django
SECRET_KEY, DEBUG, USE_TZ = "test", True, True
DATABASES = {{"default": {database!r}}}
INSTALLED_APPS = ["shop", "embedq.contrib.django", *{apps!r}]
if django.VERSION < (6,):
    INSTALLED_APPS.append("django_tasks")
EMBEDQ = {{"PATH": "q.db", "DURABILITY": "normal"}}
TASKS = {{"default": {{"BACKEND": "embedq.contrib.django_tasks.EmbedqBackend"}}}}
""",
    "shop/__init__.py": "",
    "shop/tasks.py": """
import django
from embedq.contrib.django import broker
if django.VERSION < (6,):
    from django_tasks import task
else:
    from django.tasks import task

events = broker.queue("events")

@task(takes_context=True)
def confirm(context, number):
    return [number, context.task_result.id]

@broker.job
def double(number):
    return 2 * number
""",
    "shop/tests.py": """
from contextlib import suppress
from asgiref.sync import sync_to_async
from django.db import transaction
from django.test import TestCase, TransactionTestCase
from embedq.testing import Sandbox, temporary_databases
from shop.tasks import broker, confirm, double, events

class Checks:
    def test_atomic(self):
        sandbox = self.enterContext(Sandbox())
        events.put("direct")
        with suppress(KeyError), transaction.atomic():
            events.put("rolled back")
            raise KeyError
        with transaction.atomic():
            handle = double.enqueue(21)
            events.put("committed")
            self.assertEqual(sandbox.bodies(events), ["direct"])
        self.assertEqual(sandbox.bodies(events), ["direct", "committed"])
        self.assertEqual(handle.result(), 42)

class InTransaction(Checks, TestCase):
    def test_eager(self):
        with Sandbox(eager=True) as sandbox:
            with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
                double.enqueue(21)
                self.assertEqual(sandbox.attempts, [])
            self.assertEqual(len(sandbox.attempts), 1)

    async def test_async(self):
        with Sandbox() as sandbox:
            handle = await sync_to_async(transaction.atomic(double.enqueue))(21)
            self.assertEqual(len(await sandbox.arun_until_idle()), 1)
            self.assertEqual(await handle.aresult(), 42)

    def test_without_a_sandbox(self):
        self.enterContext(temporary_databases())
        result = transaction.atomic(confirm.enqueue)(1)
        result.refresh()
        self.assertEqual(result.status, "READY")
        handle = transaction.atomic(double.enqueue)(21)
        with broker:
            broker.join(60)
            self.assertEqual(handle.result(0), 42)

class Committing(Checks, TransactionTestCase): pass
""",
    "scenario.py": f"""
import os
from contextlib import suppress
import django
django.setup()
from asgiref.sync import async_to_sync
from django.apps import apps
from django.core.management import call_command
from django.db import connection, transaction
from shop.tasks import broker, confirm, double, events

call_command("migrate", verbosity=0)
call_command("makemigrations", "embedq_outbox", check=True, dry_run=True)
outbox = apps.get_app_config("embedq_outbox").outbox
with transaction.atomic():
    result = confirm.enqueue(1)
    handles = [double.enqueue(1), *broker.jobs.enqueue_many([double.call(2)])]
    handles.append(async_to_sync(double.aenqueue)(3))
    events.put("a")
    with suppress(KeyError), transaction.atomic():
        confirm.enqueue(2)
        async_to_sync(confirm.aenqueue)(3)
        async_to_sync(events.aput)("savepoint")
        events.put_many(["savepoint"], transaction=connection)
        raise KeyError
    events.put_many(["b", "c"])
    assert outbox.status().pending == 0
assert outbox.status().pending == 7
assert not os.path.exists("q.db")
result.refresh()
assert (result.status, result.args) == ("READY", [1])
with suppress(KeyError), transaction.atomic():
    events.put("not transactional", transaction=False)
    raise KeyError
events.put("autocommit")
async_to_sync(events.aput)("autocommit")
assert outbox.status().pending == 7
with broker:
    broker.join({TIMEOUT_S})
    result.refresh()
    assert result.return_value == [1, result.id]
    assert [each.result(0) for each in handles] == [2, 4, 6]
    assert len(broker.jobs.list()) == 4
    received = [events.get({TIMEOUT_S}, auto_ack=True).body for _ in range(6)]
    assert received == ["not transactional", "autocommit", "autocommit", "a", "b", "c"]
    events.join({TIMEOUT_S})
outbox.create_table()  # finds the tables of the migration
call_command("test", "shop", interactive=False)
""",
}


@pytest.fixture
def project(tmp_path, monkeypatch, database):
    def create(*apps):
        settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "shop.db")}
        if not database.is_sqlite:
            from psycopg.conninfo import conninfo_to_dict

            parts = conninfo_to_dict(database.url)
            settings = {key.upper().removeprefix("DB"): value for key, value in parts.items()}
            settings["ENGINE"] = "django.db.backends.postgresql"
        (tmp_path / "shop").mkdir()
        for name, text in FILES.items():
            is_template = name == "settings.py"
            content = text.format(database=settings, apps=apps) if is_template else text
            (tmp_path / name).write_text(content)
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")

    return create


def python(*arguments):
    result = run([sys.executable, *arguments], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


def test_calls_inside_atomic_are_transactional(project):
    project("embedq.contrib.django.outbox")
    assert "Ran 5 tests" in python("scenario.py")


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_status_in_a_test_case_under_the_default_runner(project):
    project("embedq.contrib.django.outbox")
    Path("shop/tests.py").write_text("""
from django.db import transaction
from django.test import TestCase
from shop.tasks import double

class Status(TestCase):
    def test(self):
        handle = transaction.atomic(double.enqueue)(21)
        self.assertEqual(handle.status().state, "queued")
""")
    assert "Ran 1 test" in python("-m", "django", "test", "shop")


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_project_that_has_not_opted_in_is_unchanged(project):
    project()
    code = """
import django, sys
django.setup()
from django.core.management import call_command
from django.db import transaction
from shop.tasks import events
call_command("migrate", check_unapplied=True)
with transaction.atomic():
    events.put("x")
    transaction.set_rollback(True)
assert events.stats().length == 1
assert "embedq.outbox" not in sys.modules
"""
    python("-c", code)


def test_system_check_asks_for_immediate_transactions_on_sqlite(project, database):
    project("embedq.contrib.django.outbox")
    code = """
import django
django.setup()
from django.core import checks
from django.db import connection
for mode in (None, "DEFERRED", "immediate", "EXCLUSIVE"):
    connection.settings_dict["OPTIONS"]["transaction_mode"] = mode
    print([(each.id, each.is_serious()) for each in checks.run_checks()])
"""
    warning = "[('embedq_outbox.W001', False)]" if database.is_sqlite else "[]"
    assert python("-c", code).splitlines() == [warning, warning, "[]", "[]"]


@only_postgresql
def test_pooled_connection_and_worker_process_on_postgresql(project, tmp_path):
    project("embedq.contrib.django.outbox")
    with (tmp_path / "settings.py").open("a") as settings:
        settings.write('DATABASES["default"]["OPTIONS"] = {"pool": {"min_size": 1}}\n')
    with (tmp_path / "shop/tasks.py").open("a") as tasks:
        tasks.write("""
@broker.job(pool="process", concurrency=1)
def database_name():
    return django.db.connection.cursor().execute("SELECT current_database()").fetchone()[0]
""")
    (tmp_path / "shop/tests.py").write_text(f"""
from django.apps import apps
from django.db import connection, transaction
from django.test import TransactionTestCase
from shop.tasks import broker, database_name

def state():
    raw = connection.connection
    return raw, raw.autocommit, raw.prepare_threshold, raw.info.transaction_status

class Tests(TransactionTestCase):
    def test(self):
        outbox = apps.get_app_config("embedq_outbox").outbox
        connection.ensure_connection()
        before = state()
        outbox.create_table()
        handle = transaction.atomic(database_name.enqueue)()
        self.assertEqual((outbox.status().pending, handle.status().state), (1, "queued"))
        with broker:
            self.assertRegex(handle.result({TIMEOUT_S}), "^test_")
            broker.join({TIMEOUT_S})
        self.assertEqual(state(), before)
        self.assertEqual(connection.pool.get_stats()["pool_size"], 1)
""")
    assert "Ran 1 test" in python("-m", "django", "test", "--noinput", "shop")


def test_wheel_contains_the_migration(tmp_path):
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True, timeout=TIMEOUT_S)
    [wheel] = tmp_path.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        names = {Path(name).name for name in archive.namelist() if "outbox/migrations" in name}
    assert names == {"__init__.py", "0001_initial.py"}
