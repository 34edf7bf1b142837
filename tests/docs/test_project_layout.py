"""Build the project of docs/jobs.md and its FastAPI application from the documented files."""

import re
import sys

import pytest

from tests import processes
from tests.docs import console
from tests.docs.markdown import ROOT, blocks

pytestmark = pytest.mark.slow

#: The first line of a block that is a whole file.
FILE_NAME = re.compile(r"# ([\w/]+\.(?:py|toml))\n")


@pytest.fixture
def project(tmp_path):
    (tmp_path / "shop").mkdir()
    for page in ("jobs.md", "frameworks.md"):
        for block in blocks((ROOT / "docs" / page).read_text("utf-8")):
            if name := FILE_NAME.match(block.text):
                (tmp_path / name[1]).write_text(block.text, "utf-8")
    return tmp_path


def python(folder, *arguments):
    command = [sys.executable, *arguments]
    options = {"cwd": folder, "env": console.environment(), "text": True}
    done = processes.run(command, capture_output=True, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_worker_runs_a_job_of_another_module(project):
    enqueue = "from shop.invoices import write_invoice; print(write_invoice.enqueue(7).id)"
    job_id = python(project, "-c", enqueue).strip()
    python(project, "-m", "embedq", "run", "shop.worker:broker", "--burst")
    assert "invoice-7.pdf" in python(project / "shop", "-m", "embedq", "jobs", "show", job_id)
    assert (project / "var" / "shop.db").exists()


def test_the_documented_fastapi_test_passes(project):
    assert "1 passed" in python(project, "-m", "pytest", "-q", "-p", "no:django")
    assert not (project / "var").exists()


def test_the_fastapi_application_runs_its_jobs(project):
    script = """
from fastapi.testclient import TestClient
from shop.web import app, broker

with TestClient(app) as client:
    job_id = client.post("/orders/7/invoice").json()["id"]
    broker.join(timeout=30)
    print(client.get(f"/jobs/{job_id}").json()["result"])
"""
    assert python(project, "-c", script) == "invoice-7.pdf\n"
