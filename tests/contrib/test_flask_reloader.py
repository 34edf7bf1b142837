"""Werkzeug's reloader switches to watchdog, which embedq installs, and must still detect edits."""

import subprocess
import sys

import pytest

from tests.polling import wait_until
from tests.processes import kill

pytestmark = pytest.mark.slow

APP = """
from flask import Flask
from shop import views

app = Flask(__name__)
"""


def test_flask_reloads_an_edited_module_in_a_package(tmp_path):
    views, log = tmp_path / "shop" / "views.py", tmp_path / "log"
    views.parent.mkdir()
    views.touch()
    (views.parent / "__init__.py").touch()
    (tmp_path / "app.py").write_text(APP)

    def edit_is_detected():
        views.write_text("open('reloaded', 'w').close()")  # the watcher may still be starting
        return "Detected change" in log.read_text()

    command = [sys.executable, "-m", "flask", "run", "--debug", "--port", "0"]
    with (
        log.open("w") as output,
        subprocess.Popen(
            command, cwd=tmp_path, stdout=output, stderr=output, start_new_session=True
        ) as server,
    ):
        try:
            wait_until(lambda: "Debugger is active" in log.read_text())
            assert "Restarting with watchdog" in log.read_text()
            wait_until(edit_is_detected)
            wait_until((tmp_path / "reloaded").exists)
        finally:
            kill(server)
