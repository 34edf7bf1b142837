"""The demo loses nothing when it is killed, and detects a lost message."""

import re
import shlex
import signal
import sqlite3
import subprocess
import sys
import sysconfig
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from tests.app.harness import LONG
from tests.docs import transcript
from tests.docs.markdown import ROOT
from tests.polling import wait_until
from tests.processes import lines_until, run

EXAMPLES = ROOT / "examples"
pytestmark = pytest.mark.reliability


def rows(path: Path, query: str) -> list[tuple]:
    with closing(sqlite3.connect(path)) as database:
        return database.execute(query).fetchall()


@pytest.mark.essential
def test_demo_on_standard_library_files_survives_a_kill(tmp_path: Path) -> None:
    folder = Path(sysconfig.get_path("stdlib"), "" if LONG else "encodings")
    stdlib = folder.resolve()
    files = {str(path) for path in stdlib.rglob("*.py") if "site-packages" not in path.parts}
    data = tmp_path / "quickstart-data"

    printed = transcript.run(f"quickstart.py {folder} --crash", EXAMPLES, tmp_path)
    assert printed.startswith(f"put {len(files):,} messages\n")
    assert printed.endswith("Killed\n"), printed
    before = {name for (name,) in rows(data / "results.sqlite", "SELECT file FROM result")}
    assert len(files) / 2 <= len(before) < len(files)

    printed = transcript.run(f"quickstart.py {folder}", EXAMPLES, tmp_path)
    assert printed.startswith(f"resuming an earlier run of {len(files):,} messages"), printed
    counted = {name for (name,) in rows(data / "results.sqlite", "SELECT file FROM result")}
    dead = {body.decode() for (body,) in rows(data / "queue.db", "SELECT body FROM dead")}
    assert counted | dead == files
    assert not counted & dead
    assert before <= counted
    assert "0 lost, 0 counted and dead" in printed
    assert rows(data / "queue.db", "SELECT count(*) FROM msg") == [(0,)]


def test_default_input_has_two_dead_letters_on_every_python(tmp_path: Path) -> None:
    printed = transcript.run("quickstart.py --crash", EXAMPLES, tmp_path)
    assert printed.endswith("Killed\n"), printed
    printed = transcript.run("quickstart.py", EXAMPLES, tmp_path)
    modules = len(list(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    assert f"100% of {modules + 2} files" in printed
    assert f"{modules} counted, 2 dead letters, 0 lost, 0 counted and dead" in printed
    assert "redelivered and counted once" in printed
    assert printed.count("    SyntaxError: ") == 2

    # The output has no traceback. Its last line is the command that shows one.
    assert "in count_definitions" not in printed
    command = shlex.split(printed.splitlines()[-1])
    shown = run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "in count_definitions" in shown.stdout


def test_planted_fault_deleting_a_message_is_reported_as_lost(tmp_path: Path) -> None:
    transcript.make_sample(tmp_path / "sample")
    printed = transcript.run("quickstart.py sample --crash", EXAMPLES, tmp_path)
    assert printed.endswith("Killed\n"), printed
    with closing(sqlite3.connect(tmp_path / "quickstart-data" / "queue.db")) as database, database:
        database.execute("DELETE FROM msg WHERE seq = (SELECT max(seq) FROM msg)")
    printed = transcript.run("quickstart.py sample", EXAMPLES, tmp_path)
    assert re.search(r"\b1 lost, 0 counted and dead", printed), printed
    assert printed.endswith("exit code 1\n")


@pytest.mark.essential
def test_web_demo_serves_the_dashboard_until_interrupted(tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text("print 'Python 2'")
    command = [sys.executable, EXAMPLES / "quickstart.py", tmp_path, "--web"]
    with (
        subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as demo,
        httpx.Client(follow_redirects=True, trust_env=False, timeout=60) as http,
    ):
        try:
            url = lines_until(demo, "dashboard:")[-1].split()[-1]
            wait_until(lambda: "SyntaxError" in http.get(url.replace("/?", "/dead?")).text)
            demo.send_signal(signal.SIGINT)
            assert demo.wait(60) == 0
        finally:
            demo.kill()
