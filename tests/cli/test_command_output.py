"""Failures and printed lines are visible, however the application configures logging."""

import io
import logging
import subprocess
import sys

import pytest

from embedq import Broker
from embedq.telemetry.command_output import (
    flush_printed_lines,
    keep_loggers_enabled,
    keep_root_handler,
)
from embedq.telemetry.log_records import LOGGERS
from tests import processes

CONFIGURATIONS = {
    "dictConfig": "logging.config.dictConfig({'version': 1, 'root': {'handlers': []}})",
    "console": """logging.config.dictConfig({
        'version': 1,
        'handlers': {'console': {'class': 'logging.StreamHandler'}},
        'root': {'handlers': ['console']},
    })""",
    "fileConfig": """logging.config.fileConfig(io.StringIO(
        '[loggers]\\nkeys=root\\n[handlers]\\nkeys=\\n[formatters]\\nkeys=\\n[logger_root]\\nhandlers='
    ))""",
}
APP = """
import io, logging.config, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport
from embedq import Broker, RetryPolicy

class Printer(Transport):
    def capture_envelope(self, envelope):
        if envelope.get_event():
            print("sent to Sentry")

sentry_sdk.init(
    transport=Printer(), default_integrations=False, auto_enabling_integrations=False,
    integrations=[LoggingIntegration(event_level=logging.ERROR)], release="test",
)
{broker}

def configure(when):
    if when == {when!r}:
        {configuration}

configure("import")

@broker.job(name="charge", retry=RetryPolicy(max_attempts=1), {options})
{keyword} charge():
    configure("job")
    print("charging")
    logging.getLogger("embedq.jobs").warning("a warning of embedq")
    raise ValueError("card declined")
"""
DJANGO = """
import embedq.telemetry.events  # creates the loggers before Django configures logging
INSTALLED_APPS = ["embedq.contrib.django", "shop"]
EMBEDQ = {"PATH": "q.db"}
LOGGING = {"version": 1}
"""
COMMANDS = {
    "run": "embedq run shop.tasks",
    "log-level": "embedq run shop.tasks --log-level info",
    "dev": "embedq dev shop.tasks",
    "manage": "django embedq run --settings settings",
    "runconsumers": "django runconsumers --settings settings",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "configuration", "when", "pool"),
    [
        ("run", "console", "import", "process"),
        ("manage", "dictConfig", "never", "thread"),
        ("run", "dictConfig", "import", "thread"),
        ("run", "console", "job", "thread"),
        ("run", "fileConfig", "job", "async"),
        ("run", "dictConfig", "import", "sidecar"),
        ("log-level", "dictConfig", "job", "thread"),
        ("log-level", "fileConfig", "job", "process"),
        ("dev", "fileConfig", "job", "thread"),
        ("runconsumers", "dictConfig", "never", "process"),
        ("runconsumers", "console", "job", "thread"),
    ],
)
def test_output_appears_while_the_command_runs(tmp_path, env, command, configuration, when, pool):
    broker = f"broker = Broker('q.db', sidecar={pool == 'sidecar'})"
    if COMMANDS[command].startswith("django"):
        broker = "from embedq.contrib.django import broker"
    source = APP.format(
        broker=broker,
        when=when,
        configuration=CONFIGURATIONS[configuration],
        options="pool='process', concurrency=1" * (pool == "process"),
        keyword="async def" if pool == "async" else "def",
    )
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "__init__.py").touch()
    (tmp_path / "shop" / "tasks.py").write_text(source)
    (tmp_path / "settings.py").write_text(DJANGO)
    with Broker(tmp_path / "q.db") as producer:
        producer.queue("charge").put({"job": "charge"})
    env.pop("PYTHONUNBUFFERED", None)
    line = [sys.executable, "-m", *COMMANDS[command].split()]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(line, cwd=tmp_path, env=env, start_new_session=True, **pipes) as process:
        try:
            text = "\n".join(processes.lines_until(process, "sent to Sentry"))
        finally:
            processes.kill(process)
    for expected in ("charging", "a warning of embedq", "no further retries, dead-lettered"):
        assert text.count(expected) == 1, text


@pytest.mark.parametrize("name", LOGGERS)
@pytest.mark.parametrize("when", ["before", "during"])
def test_disabling_takes_effect_only_after_the_command(monkeypatch, caplog, name, when):
    logger = logging.getLogger(name)
    original = type(logger)
    monkeypatch.setattr(logger, "disabled", when == "before")
    with keep_loggers_enabled():
        with keep_loggers_enabled():
            if when == "during":
                logger.disabled = True
        logger.error("visible")
    logger.error("hidden")
    assert caplog.messages == ["visible"]
    assert type(logger) is original


def test_custom_logger_class_is_retained(monkeypatch):
    class Custom(logging.Logger):
        def success(self):
            return self.name

    logger = logging.getLogger("embedq.web")
    monkeypatch.setattr(logger, "__class__", Custom)
    with keep_loggers_enabled():
        assert logger.success() == "embedq.web"
    assert type(logger) is Custom


def test_root_handler_is_restored_only_during_the_command():
    root, handler = logging.getLogger(), logging.StreamHandler(io.StringIO())
    with keep_loggers_enabled():
        keep_root_handler(handler)
        root.removeHandler(handler)
        logging.getLogger("embedq").error("first")
        root.removeHandler(handler)
    with keep_loggers_enabled():
        logging.getLogger("embedq").error("second")
    assert handler.stream.getvalue() == "first\n"


def test_broker_leaves_disabled_loggers_alone(monkeypatch, caplog):
    monkeypatch.setattr(logging.getLogger("embedq"), "disabled", True)
    with Broker(":memory:"):
        logging.getLogger("embedq").error("hidden")
    assert caplog.messages == []


def test_buffering_is_restored(monkeypatch):
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, "utf-8", newline=""))
    with flush_printed_lines():
        sys.stdout.write("first\n")
        assert written.getvalue() == b"first\n"
    sys.stdout.write("second\n")
    assert written.getvalue() == b"first\n"
