"""The systemd unit, Dockerfile and applications in docs/deployment.md work as described."""

import configparser
import json
import re
import shutil
import signal
import subprocess
import urllib.request
from pathlib import Path

import pytest

from embedq.clock import parse_duration
from embedq.node.settings import DEFAULT_GRACE_S, PREFIX
from embedq.workers.manager import _CLOSE_TIMEOUT_S
from embedq.workers.shutdown import CANCEL_GRACE_S, STORE_TIMEOUT_S
from tests.app.harness import wait_until
from tests.app.web_server import run_server
from tests.docs.deployment_page import MANIFEST, PAGE, only_block
from tests.docs.markdown import ROOT

WSGI = ROOT / "examples" / "wsgi"


def settings_in(line: str) -> dict[str, str]:
    return dict(setting.split("=", 1) for setting in line.split())


def unit() -> configparser.ConfigParser:
    found = configparser.ConfigParser()
    found.optionxform = str  # type: ignore[assignment,method-assign]
    found.read_string(only_block("ini"))
    return found


def test_a_supervisor_waits_for_longer_than_a_drain_can_take() -> None:
    service = unit()["Service"]
    grace = parse_duration(settings_in(service["Environment"])["EMBEDQ_GRACE"], "grace")
    assert grace == DEFAULT_GRACE_S
    longest = grace + CANCEL_GRACE_S + STORE_TIMEOUT_S + _CLOSE_TIMEOUT_S
    assert longest <= grace + 10 < float(service["TimeoutStopSec"])
    for option in ("--stop-timeout ", "terminationGracePeriodSeconds: "):
        (seconds,) = re.findall(rf"{option}(\d+)", PAGE + MANIFEST)
        assert float(seconds) > grace + 10


def test_unit_and_image_use_valid_settings() -> None:
    lines = [line for line in only_block("dockerfile").splitlines() if line.startswith("ENV ")]
    found = settings_in(lines[0].removeprefix("ENV "))
    found |= settings_in(unit()["Service"]["Environment"])
    assert {name.removeprefix(PREFIX).lower() for name in found} == {"path", "grace"}


def test_an_image_starts_the_service_without_a_shell() -> None:
    (command,) = re.findall(r"^CMD (.*)$", only_block("dockerfile"), re.MULTILINE)
    assert json.loads(command)[0] == "python"


def systemd_warnings(text: str, folder: Path) -> str:
    """Return the output of `systemd-analyze verify` for a unit."""
    (folder / "shop.service").write_text(text)
    verify = shutil.which("systemd-analyze")
    if verify is None:
        pytest.skip("only on systems with systemd-analyze")
    command = [verify, "verify", str(folder / "shop.service")]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    return done.stderr


def test_systemd_understands_the_unit(tmp_path: Path) -> None:
    start = "/opt/shop/.venv/bin/embedq run shop.worker:broker"
    text = only_block("ini")
    assert start in text
    here = text.replace(start, "/bin/true").replace("User=shop", "User=root")
    assert systemd_warnings(here, tmp_path) == ""
    # Planted fault: a misspelled directive must produce a warning.
    assert systemd_warnings(here.replace("KillMode", "KilMode"), tmp_path)


def put(port: int, path: str) -> bytes:
    request = urllib.request.Request(f"http://127.0.0.1:{port}/{path}", method="PUT")
    with urllib.request.urlopen(request, timeout=60) as response:
        assert response.status == 202
        return bytes(response.read())


@pytest.mark.parametrize("name", ["fastapi", "wsgi"])
@pytest.mark.slow
def test_example_applications_handle_messages(tmp_path: Path, name: str) -> None:
    if name == "fastapi":
        (tmp_path / "shop.py").write_text(only_block("python"))
        command = ["uvicorn", "shop:app", "--port", "PORT"]
        paths, done = ["pictures/ann.png"], {"resized ann.png"}
    else:
        shutil.copytree(WSGI, tmp_path, dirs_exist_ok=True)
        command = ["gunicorn", "--bind", "127.0.0.1:PORT", "shop:app"]
        paths = ["mails/ann", "pictures/ann.png"]
        done = {"mail to ann", "resized ann.png"}
    with run_server(tmp_path, command) as (process, port):
        for path in paths:
            assert b"queued" in put(port, path)
        log = tmp_path / "log.txt"
        wait_until(lambda: all(text in log.read_text("utf-8") for text in done))
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) in {0, -signal.SIGTERM}  # uvicorn re-raises the signal
    assert "Traceback" not in log.read_text("utf-8")
