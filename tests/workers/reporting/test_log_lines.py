"""No data starts a line of a log, where it could be taken for another record."""

import io
import logging
import os
import re
import sys
from logging.handlers import MemoryHandler

import pytest

from embedq import Broker, JobFailed, Reject, RetryPolicy, gather, step
from embedq.cli.output import _WarningHandler
from embedq.telemetry import log_records
from embedq.telemetry.log_entries import LogEntry
from embedq.telemetry.log_records import LOGGERS
from embedq.workers.reporting.console_log import ConsoleHandler, ConsoleOptions
from tests.processes import PYTHONPATH, TIMEOUT_S, run

BREAKS = ["\n", "\r", "\r\n", "\v", "\f", "\x1c", "\x85", "\u2028", "\x1b[1G", "\n\n"]
DATA = "start" + "".join(f"{each}FORGED: x" for each in BREAKS)
DATA += "\nTraceback (most recent call last):\nFORGED: x\n"


def check(text):
    assert "FORGED" in text
    assert [line for line in text.splitlines() if line.startswith("FORGED")] == []
    assert text.replace("\n", "").isprintable()


def chained(data):
    try:
        try:
            raise KeyError(data) from ExceptionGroup(data, [OSError(data)])  # noqa: TRY301
        except KeyError as error:
            error.add_note(data)
            raise SyntaxError(data, (data, 1, 1, data)) from error
    except SyntaxError:
        raise ValueError(data)  # noqa: B904


def reject(data):
    raise Reject(data)


def in_a_step(data):
    step("only", chained, data)


@pytest.fixture(params=["application", "console", "command"])
def output(request, capsys, caplog):
    """Add a handler to embedq's logger, and return a function that reads what it has printed."""
    handler = {
        "application": logging.StreamHandler(sys.stderr),
        "console": ConsoleHandler(ConsoleOptions("debug"), str),
        "command": _WarningHandler(as_json=False),
    }[request.param]
    stream = io.StringIO()
    if request.param == "application":
        handler.setStream(stream)
    caplog.set_level(logging.DEBUG, "embedq")
    logging.getLogger("embedq").addHandler(handler)
    yield lambda: stream.getvalue() + capsys.readouterr().err
    logging.getLogger("embedq").removeHandler(handler)


def test_failed_jobs(output, path):
    broker = Broker(path)
    options = {"queue": "q", "retry": RetryPolicy(2, base=0)}
    jobs = [broker.job(each, **options) for each in (chained, reject, in_a_step)]
    parent = broker.job(
        lambda data: gather("all", [jobs[1].call(data)]), name="parent", retry=RetryPolicy(1)
    )
    with broker:
        broker.queue("q").put({"job": DATA, "args": [], "kwargs": {}}, max_attempts=1)
        for handle in [job.enqueue(DATA) for job in (*jobs, parent)]:
            with pytest.raises(JobFailed):
                handle.result(TIMEOUT_S)
        assert DATA in broker.jobs.list(name=jobs[0].name)[0].error.message
    text = output()
    check(text)
    assert "\nTraceback (most recent call last):\n  File" in text
    assert "\nValueError: start\n  FORGED" in text


APP = """
import logging
from embedq import Broker, RetryPolicy
broker = Broker("q.db")

@broker.job(retry=RetryPolicy(2, base=0))
def convert(data):
    logging.getLogger("shop").info("converting %s", data)
    raise ValueError(data)
"""


@pytest.mark.slow
def test_run_with_worker_processes(tmp_path):
    (tmp_path / "shop.py").write_text(APP)
    producer = Broker(tmp_path / "q.db")
    producer.job(reject, name="shop.convert", retry=RetryPolicy(2)).enqueue(DATA)
    producer.stop()
    command = [sys.executable, "-m", "embedq", "run", "shop", "--burst", "--processes", "1"]
    done = run(
        [*command, "--log-level", "info"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": PYTHONPATH},
        capture_output=True,
        check=True,
    )
    text = done.stderr.decode()
    check(text)
    assert re.search(r"shop: converting start \(job shop.convert, \w+\)\n  FORGED", text)
    assert text.count("\nValueError: start\n  FORGED") == 2


@pytest.mark.parametrize("name", sorted({*LOGGERS} - {"embedq.attempts"}))
def test_any_message_or_exception_of_any_logger(name, output):
    try:
        chained(DATA)
    except ValueError:
        logging.getLogger(name).exception("cannot handle %s", DATA)
    text = output()
    check(text)
    assert "\\n" not in text.partition("Traceback")[0]


def test_a_record_without_such_data_is_unchanged(caplog):
    logging.getLogger("embedq").error("job %s", "a", exc_info=ValueError("b"))
    filtered = logging.makeLogRecord(vars(caplog.records[0]) | {"exc_text": None})
    assert logging.getLogger("embedq").filter(filtered)
    assert (filtered.msg, filtered.args, filtered.exc_text) == ("job %s", ("a",), None)


@pytest.mark.parametrize("hide", [str, lambda text: text.replace("start\nFORGED", "***")])
@pytest.mark.parametrize("with_error", [False, True])
def test_the_console_escapes_a_record_of_the_application_without_changing_it(
    hide, with_error, capsys
):
    with pytest.raises(ValueError, match="start") as caught:
        chained(DATA)
    error = (caught.type, caught.value, caught.tb) if with_error else None
    record = logging.LogRecord("shop", logging.ERROR, "", 0, "order %s", (DATA,), error)
    ConsoleHandler(ConsoleOptions("info"), hide).handle(record)
    text = capsys.readouterr().err
    check(text)
    assert ("order ***" in text) == (hide is not str)
    assert record.getMessage() == f"order {DATA}"


@pytest.mark.parametrize("name", ["embedq", "embedq.ipc", "shop"])
@pytest.mark.parametrize("secret", ["key:\nhunter2", "key:\r\n  hunter2\nhunter3"])
def test_the_console_redacts_a_record_before_it_is_escaped(name, secret, monkeypatch, capsys):
    root = logging.getLogger()
    monkeypatch.setattr(root, "handlers", [])
    monkeypatch.setattr(root, "level", root.level)
    monkeypatch.setattr(ConsoleHandler, "installed", None)
    monkeypatch.setattr(log_records, "_hide", str, raising=False)
    options = ConsoleOptions("error", overrides=False)
    ConsoleHandler.install(options, lambda text: text.replace(secret, "***"))
    logging.getLogger(name).error("bad %s\nFORGED", secret, exc_info=ValueError(secret))
    text = capsys.readouterr().err
    check(text)
    assert (text.count("***"), "hunter" in text) == (2, False)


def test_the_console_prints_the_traceback_that_a_filter_has_redacted(capsys):
    error = (ValueError, ValueError("hunter2"), None)
    record = logging.LogRecord("shop", logging.ERROR, "", 0, "failed", (), error)
    record.exc_text = "ValueError: ***"
    ConsoleHandler(ConsoleOptions("info"), str).handle(record)
    assert capsys.readouterr().err.endswith("ValueError: ***\n")


@pytest.mark.parametrize("data", [DATA, ValueError(DATA)])
def test_a_record_keeps_its_template_and_its_other_arguments(data, caplog):
    template, other = "%d%% of %s: %r, %-5s (%.1f)", object()
    logging.getLogger("embedq").error(template, 5, other, data, data, 0.5)
    [record] = caplog.records
    assert record.msg == template
    assert (*record.args[:3], record.args[4]) == (5, other, data, 0.5)
    check(record.getMessage())


@pytest.mark.parametrize(
    "call",
    [(DATA,), ("%sFORGED", "a\n"), ("a\n%s", "FORGED"), ("%(a)s", {"a": DATA}), ("%*s", 1, DATA)],
)
def test_a_message_is_escaped_whole_if_escaping_its_arguments_is_not_enough(call, caplog):
    logging.getLogger("embedq").error(*call)
    check(caplog.records[0].getMessage())


class Scrubbing(logging.Formatter):
    def formatException(self, exc_info):  # noqa: N802
        return super().formatException(exc_info).replace("hunter2", "***")


class Colored(logging.Formatter):
    def formatException(self, exc_info):  # noqa: N802
        return f"\x1b[31m{super().formatException(exc_info)}\x1b[0m"


@pytest.fixture
def add_handler(monkeypatch):
    """Replace the handlers of embedq's records. Returns a function that prepends one."""
    handlers = []
    monkeypatch.setattr(logging.getLogger("embedq"), "handlers", handlers)
    monkeypatch.setattr(logging.getLogger("embedq"), "propagate", False)

    def add(formatter, *, buffered=False):
        handler = logging.StreamHandler(io.StringIO())
        handler.setFormatter(formatter)
        handlers.insert(0, MemoryHandler(1, target=handler) if buffered else handler)
        return handler.stream

    return add


def log_directly(text):
    logging.getLogger("embedq.ipc").error("failed", exc_info=ValueError(text))


def log_attempt(text, exception=None, frames=""):
    entry = LogEntry(
        "embedq.attempts", logging.ERROR, "failed", error=("ValueError", text, frames)
    )
    entry.write(exception)


WRITERS = {
    "logger": log_directly,
    "thread": lambda text: log_attempt(text, ValueError(text)),
    "process": log_attempt,
    "cause in a process": lambda text: log_attempt(
        "x", frames=f"OSError: {text}\nThe above led to the following exception:\n"
    ),
}


@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.parametrize(
    ("setup", "lines"),
    [("alone", False), ("alone", True), ("buffered", True), ("after a plain one", True)],
)
def test_format_exception_of_the_application_is_applied(add_handler, writer, setup, lines):
    stream = add_handler(Scrubbing(), buffered=setup == "buffered")
    if setup == "after a plain one":
        add_handler(None)
    WRITERS[writer](f"hunter2 {DATA if lines else 'FORGED'}")
    check(stream.getvalue())
    assert "*** " in stream.getvalue()
    assert "hunter2" not in stream.getvalue()


@pytest.mark.parametrize("writer", WRITERS)
def test_one_formatter_does_not_replace_another(add_handler, writer):
    class Structured(Colored):
        def format(self, record):
            return repr(self.formatException(record.exc_info))

    stream = add_handler(Scrubbing())
    add_handler(Structured())
    WRITERS[writer]("hunter2\nx")
    assert ("x" if writer == "cause in a process" else ": ***") in stream.getvalue()
    assert "hunter2" not in stream.getvalue()


@pytest.mark.parametrize("writer", WRITERS)
def test_a_formatter_can_add_colors_but_data_cannot(add_handler, writer):
    stream = add_handler(Colored())
    WRITERS[writer]("a\nb")
    assert "\x1b[31m" in stream.getvalue()
    WRITERS[writer](DATA)
    assert "\x1b[1G" not in stream.getvalue()
