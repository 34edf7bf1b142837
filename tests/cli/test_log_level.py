"""--log-level of `run`, `dev` and `runconsumers`, with real processes."""

import json
import re
import signal
import subprocess
import sys

import pytest

from embedq import Broker
from tests.cli.harness import started
from tests.processes import TIMEOUT_S, lines_until, run

pytestmark = pytest.mark.slow

APP = """
import logging
from embedq import Broker, RetryPolicy
{setup}
log = logging.getLogger("shop")

@broker.job(name="pay", pool="process", retry=RetryPolicy(max_attempts=2, base=0, cap=0))
def pay(order, card):
    log.debug("details")
    log.info("paying %s with %s", order, card)
    if order == "bad":
        raise ValueError(f"declined {{card}}")

@broker.job(name="mail")
async def mail():
    log.info("mailing")
"""
BROKER = 'broker = Broker("q.db", redact_args=["card"])'
DJANGO = """
INSTALLED_APPS = ["shop", "embedq.contrib.django"]
EMBEDQ = {"PATH": "q.db", "REDACT_ARGS": ["card"], "REDACT": ["good"]}
TASKS = {"default": {"BACKEND": "embedq.contrib.django_tasks.EmbedqBackend"}}
"""


@pytest.fixture(autouse=True)
def calls(tmp_path):
    with Broker(tmp_path / "q.db") as broker:
        for order in ("good", "bad"):
            broker.queue("pay").put({"job": "pay", "args": [order, "4111-1111"]})
        broker.queue("mail").put({"job": "mail"})


def output_of(folder, env, *arguments):
    command = [sys.executable, "-m", *arguments, "--burst"]
    result = run(command, cwd=folder, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert result.returncode == 0, result.stdout
    return result.stdout.decode()


def assert_each_line_once(text):
    assert len(re.findall(r"job pay succeeded after [\d.]+ m?s", text)) == 1, text
    assert text.count("job mail succeeded") == text.count("mailing") == 1, text
    assert text.count("paying bad with") == 2, text
    assert text.count("pay failed attempt 1 of 2") == 1, text
    assert text.count("pay failed attempt 2 of 2") == text.count("dead-lettered") == 1, text
    assert text.count("Traceback") == 2, text
    assert "details" not in text


@pytest.mark.parametrize("setup", ["", "logging.basicConfig()"])
def test_run_prints_each_record_once(tmp_path, env, setup):
    (tmp_path / "shop.py").write_text(APP.format(setup=f"{BROKER}\n{setup}"))
    text = output_of(tmp_path, env, "embedq", "run", "shop", "--log-level", "INFO")
    assert_each_line_once(text)
    assert ("4111-1111" in text) == bool(setup)  # The application's handlers are not filtered.


def test_run_prints_only_failures_by_default(tmp_path, env):
    (tmp_path / "shop.py").write_text(APP.format(setup=BROKER))
    text = output_of(tmp_path, env, "embedq", "run", "shop")
    assert text.count("ValueError: declined [hidden]\n") == 2
    assert not re.search("succeeded|paying", text)


def test_dev_logs_at_info_by_default(tmp_path, env):
    (tmp_path / "shop.py").write_text(APP.format(setup=BROKER))
    with started(tmp_path, env, "dev", "shop", "--json") as process:
        lines = lines_until(process, '"running"')
        with Broker(tmp_path / "q.db", role="client") as broker:
            broker.queue("pay").join(TIMEOUT_S)
            broker.queue("mail").join(TIMEOUT_S)
        process.send_signal(signal.SIGINT)
        lines += lines_until(process, '"ended"')
    assert_each_line_once("\n".join(lines))
    assert "4111-1111" not in "".join(lines)
    assert [json.loads(line)["event"] for line in lines].count("error") == 1


def test_runconsumers_and_the_redaction_settings_of_django(tmp_path, env, embedq):
    (tmp_path / "settings.py").write_text(DJANGO)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    task = (
        "try:\n    from django.tasks import task\nexcept ImportError:\n"
        "    from django_tasks import task\n"
        "@task(takes_context=True)\ndef refund(context, order, card): ...\n"
    )
    source = APP.format(setup="from embedq.contrib.django import broker") + task
    (tmp_path / "shop/tasks.py").write_text(source)
    env["DJANGO_SETTINGS_MODULE"] = "settings"
    text = output_of(tmp_path, env, "django", "runconsumers", "--log-level", "info")
    assert_each_line_once(text)
    assert "4111-1111" not in text
    jobs = embedq.json("jobs", "list", "--name", "pay")["jobs"]
    assert sorted(job["args"] for job in jobs) == [["[hidden]"] * 2, ["bad", "[hidden]"]]
    rules = embedq.json("redaction", "list")["rules"]
    assert {"kind": "position", "rule": "1:shop.tasks.refund"} in rules
