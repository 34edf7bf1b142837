"""The manual's service, and the tables and numbers in docs/operations.md, match the code."""

import json
import os
import re
import signal
import subprocess
import sys

import pytest
from click.testing import CliRunner

from embedq import Broker, errors
from embedq.cli.program import program
from embedq.limits import LIMITS, MIB
from embedq.storage.disk.files import prepare
from embedq.storage.disk.space import DiskSpace, minimum_bytes
from embedq.telemetry.catalogue import CATALOGUE
from tests.cli.harness import mode_of
from tests.docs.deployment_page import only_block
from tests.docs.markdown import ROOT
from tests.platforms import needs
from tests.processes import PYTHONPATH, lines_until

PAGE = (ROOT / "docs" / "operations.md").read_text(encoding="utf-8")
PAGE += (ROOT / "docs" / "monitoring.md").read_text(encoding="utf-8")


def section(heading):
    return PAGE.split(f"# {heading}\n")[1].split("\n##")[0]


def first_column(heading):
    first_table = section(heading).partition("|\n\n")[0]
    cells = re.findall(r"^\| (`.+?) \|", first_table, re.MULTILINE)
    return set(re.findall(r"`(.+?)`", " ".join(cells)))


@pytest.fixture
def service(path):
    """The service in docs/deployment.md, after it has handled one message."""
    with Broker(path) as broker:
        broker.queue("orders", str).put("teapot")
    source = only_block("python no-run")
    with subprocess.Popen(
        [sys.executable, "-W", "error", "-c", source],
        env={**os.environ, "PYTHONPATH": PYTHONPATH, "EMBEDQ_PATH": str(path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            lines_until(process, "shipped teapot, attempt 1")
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_service_stops_cleanly_on_sigterm(service, path):
    service.send_signal(signal.SIGTERM)
    assert service.wait(60) == 0
    assert not list(path.parent.glob("q.db-*"))


@pytest.mark.slow
@needs("renaming of open files")
def test_service_exits_with_an_error_when_the_store_fails(service, path):
    path.rename(path.with_name("moved.db"))
    assert "StoreFailed" in service.communicate(timeout=60)[0]
    assert service.returncode == 1


def test_data_files_are_listed_and_private(tmp_path):
    broker = Broker(tmp_path / "shop.db")
    broker.queue("orders").consumer(print)
    with broker:
        broker.wait_until_served()
        broker.backend.store.check_health()  # creates the ballast
        # pytest owns faulthandler, so the crash log is not created here.
        assert {file.name for file in tmp_path.iterdir()} | {"shop.db.fatal"} == first_column(
            "Data files"
        )
        assert not any(mode_of(file) & 0o077 for file in tmp_path.iterdir())


def test_every_storage_error_is_listed():
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type)]
    codes = {kind.code for kind in kinds if issubclass(kind, errors.StorageError)}
    assert first_column("Storage errors") == codes - {errors.StorageError.code}


def test_sizes_match_the_limits(path):
    watermark = LIMITS.disk_watermark_bytes
    space = DiskSpace(prepare(path), watermark, LIMITS.ballast_bytes)
    sizes = [LIMITS.ballast_bytes, watermark, minimum_bytes(watermark), space.resume_bytes]
    space.drop_ballast()
    sizes += [space.resume_bytes, LIMITS.wal_limit_bytes]
    assert re.findall(r"(\d+) MiB", PAGE) == [str(size // MIB) for size in sizes]


def test_events_to_alert_on_exist():
    names = set(re.findall(r"`(\w+)`", section("Events").split("Alert on")[1]))
    assert names
    assert names <= CATALOGUE.keys()


def test_monitored_fields_are_in_the_stats_json(path):
    with Broker(path) as broker:
        broker.queue("orders").group(start="beginning")
    stats = json.loads(CliRunner().invoke(program, ["--db", str(path), "stats", "--json"]).stdout)
    (queue,) = stats["queues"]
    assert set() < first_column("Command line") <= {*stats, *queue, *queue["groups"][0]}
