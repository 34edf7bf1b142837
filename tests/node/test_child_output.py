"""The application's output is never mistaken for the response of a child interpreter."""

import ast
import os
import sys
from pathlib import Path

import pytest

import embedq
from embedq import Broker
from embedq.errors import NotAnEmbedqFile
from tests.app.blocking_worker import command
from tests.cli.dev_project import Project
from tests.processes import PYTHONPATH, STARTUP, TIMEOUT_S, kill, lines_until, run

#: Lines that resemble responses, more than a pipe holds, and unfinished and buffered lines.
NOISE = """
import os
for descriptor in (1, 2):
    os.write(descriptor, b'null\\n["started", {}]\\n\\n{"kind": "failed"}\\n')
    os.write(descriptor, b"." * 70_000 + b"\\nunfinished ")
print("buffered", end=" ")
"""
POOL = """
import embedq
broker = embedq.Broker("q.db")

@broker.job(pool="process", concurrency=1)
def double(number: int) -> int:
    return 2 * number

if __name__ == "__main__":
    with broker:
        assert double.enqueue(2).result(60) == 4
"""


@pytest.fixture
def noisy(tmp_path, monkeypatch):
    """Make every new interpreter print while it starts. Return its import path."""
    folder = tmp_path / "agent"
    folder.mkdir()
    (folder / "sitecustomize.py").write_text((STARTUP / "sitecustomize.py").read_text() + NOISE)
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PYTHONPATH", path := f"{folder}{os.pathsep}{PYTHONPATH}")
    return path


def test_no_interpreter_responds_on_a_standard_stream():
    root = Path(embedq.__file__).parent
    readers = {
        file.relative_to(root).as_posix()
        for file in root.rglob("*.py")
        for node in ast.walk(ast.parse(file.read_bytes()))
        if isinstance(node, ast.keyword)
        and node.arg in {"stdout", "stderr", "capture_output"}
        and ast.unparse(node.value).endswith(("PIPE", "True"))
    }
    assert readers == {"platform/posix/processes.py"}  # which runs ps


@pytest.mark.slow
def test_sidecar_reports_its_start_and_its_error(noisy, tmp_path):
    with Broker(tmp_path / "q.db", sidecar=True) as broker:
        assert broker.backend.host_pid != os.getpid()
    (tmp_path / "other.db").write_text("not a database" * 100)
    with pytest.raises(NotAnEmbedqFile):
        Broker(tmp_path / "other.db", sidecar=True).start()


@pytest.mark.slow
@pytest.mark.system
def test_sidecar_of_a_worker_sends_its_events(noisy, postgres_url, tmp_path):
    extra = "broker.on('stopped', lambda _: print('host closed', flush=True))"
    with command(postgres_url, tmp_path, extra=extra) as worker:
        with Broker(postgres_url, role="client") as web:
            assert web.backend.host_pid != worker.pid
        worker.terminate()
        lines_until(worker, "host closed")


@pytest.mark.slow
def test_worker_process(noisy, tmp_path):
    (tmp_path / "app.py").write_text(POOL)
    done = run([sys.executable, "app.py"], cwd=tmp_path, capture_output=True)
    assert (done.returncode, done.stdout.count(b"unfinished") > 1) == (0, True)


@pytest.mark.slow
def test_child_of_embedq_dev(noisy, tmp_path, monkeypatch):
    monkeypatch.setattr("tests.cli.dev_project.PYTHONPATH", noisy)
    project = Project(tmp_path)
    project.write("v1", extra=NOISE + "print(flush=True)")
    try:
        project.start()
        project.put("one")
        project.wait_for_record("v1", "one")
    finally:
        kill(project.process)
        project.process.wait(TIMEOUT_S)
