"""`manage.py embedq`, through a real manage.py."""

import json
import os
import signal
import subprocess
import sys

import pytest

from embedq import Broker
from tests.contrib.django_project import FILES
from tests.platforms import needs
from tests.processes import TIMEOUT_S, kill, lines_until, run

pytestmark = pytest.mark.slow

SETTINGS = """
from pathlib import Path
BASE = Path(__file__).parent
SECRET_KEY, INSTALLED_APPS = "test", ["shop", "embedq.contrib.django"]
EMBEDQ = {
    "PATH": BASE / "q.db",
    "DURABILITY": "normal",
    "KEYS": BASE / "project-keys",
    "REDACT": lambda text: text.replace("4242", "****"),
}
"""
QUEUES = """
import logging
from embedq.contrib.django import broker

@broker.queue("work").consumer(pool="process")
def work(body):
    logging.getLogger("shop").info("work was handled")
    broker.queue("results").put(body)
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A project outside the working directory."""
    folder = tmp_path / "site"
    (folder / "shop").mkdir(parents=True)
    (folder / "manage.py").write_text(FILES["manage.py"])
    (folder / "settings.py").write_text(SETTINGS)
    (folder / "shop/__init__.py").touch()
    (folder / "shop/queues.py").write_text(QUEUES)
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    monkeypatch.setenv("EMBEDQ_PATH", "ignored.db")
    return folder


@pytest.fixture
def manage(project):
    def manage(*arguments, status=0):
        command = [sys.executable, str(project / "manage.py"), *arguments]
        result = run(command, capture_output=True, text=True)
        assert result.returncode == status, result.stderr
        return result.stdout + result.stderr

    return manage


def test_commands_use_the_settings(manage, project):
    manage("embedq", "put", "work", "--", "--settings")
    assert "work was handled" in manage("embedq", "run", "--burst", "--log-level", "info")
    with Broker(project / "q.db") as broker:
        assert broker.queue("results").get(0, auto_ack=True).body == "--settings"
        broker.queue("cards").put(1)
        broker.queue("cards").get(0).reject("card 4242")
    assert "card ****" in manage("embedq", "dead", "list", "cards")
    manage("embedq", "keys", "new", "host")
    assert list((project / "project-keys").iterdir())
    assert not list(project.with_name("elsewhere").iterdir())


def test_settings_and_db_options(manage, project):
    (project / "other.py").write_text(SETTINGS + "EMBEDQ['GRACE'] = 7")
    output = manage("embedq", "config", "--settings", "other", "--json", "--db", "given.db")
    settings = json.loads(output)["settings"]
    assert (settings["path"]["value"], settings["grace"]["value"]) == ("given.db", 7)


def test_help_and_exit_codes(manage, project):
    with Broker(project / "q.db") as broker:
        broker.queue("work")
    assert "Exit codes" in manage("help", "embedq")
    assert "Usage: manage.py embedq dead list" in manage("embedq", "dead", "list", "--help")
    assert "Did you mean 'stats'?" in manage("embedq", "stast", status=2)
    assert "does not exist" in manage("embedq", "peek", "typo", status=1)


def test_call_command(manage):
    source = """
import io
from django.core.management import CommandError, call_command
call_command("embedq", "put", "work", "é", "--priority", "3", stdout=io.StringIO())
call_command("embedq", "get", "work", stdout=(output := io.StringIO()))
try:
    call_command("embedq", "get", "work", stderr=io.StringIO())
except CommandError as error:
    print(ascii(output.getvalue().strip()), error.returncode)
"""
    assert manage("shell", "-v0", "-c", source) == "'\\xe9' 1\n"


@pytest.mark.parametrize(
    ("arguments", "ready"),
    [(["dev"], "consumer "), (["serve", "--listen", "sspq://127.0.0.1:0?queue=work"], "running")],
)
@needs("process groups")
def test_long_running_commands_host_the_database(project, arguments, ready):
    command = [sys.executable, str(project / "manage.py"), "embedq", *arguments]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        try:
            assert str(project / "q.db") in "".join(lines_until(process, ready))
            os.killpg(process.pid, signal.SIGINT)
            assert process.wait(TIMEOUT_S) == 0
        finally:
            kill(process)
