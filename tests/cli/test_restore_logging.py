"""The commands that run an application leave its choice of `propagate` unchanged."""

import logging

import pytest

from embedq.cli.output import restore_logging, show_warnings
from embedq.workers.reporting.console_log import ConsoleHandler, ConsoleOptions


@pytest.fixture
def logger(monkeypatch):
    found = logging.getLogger("embedq")
    monkeypatch.setattr(found, "handlers", [])
    monkeypatch.setattr(found, "propagate", True)
    return found


@pytest.mark.parametrize("before", [True, False])
@pytest.mark.parametrize("on_import", [None, True, False])
def test_propagate_is_what_the_application_has_set(logger, before, on_import):
    logger.propagate = before
    show_warnings(as_json=False)
    assert not logger.propagate
    if on_import is not None:
        logger.propagate = on_import
    restore_logging()
    assert logger.propagate is (before if on_import is None else on_import)


@pytest.mark.parametrize("always", [True, False])
def test_failure_is_printed_if_it_reaches_no_handler_of_the_application(
    logger, monkeypatch, capsys, always
):
    monkeypatch.setattr(logging.getLogger(), "handlers", [logging.NullHandler()])
    show_warnings(as_json=False)
    logger.propagate = False
    restore_logging(always=always)
    if always:
        monkeypatch.setattr(ConsoleHandler, "installed", None)
        monkeypatch.setattr(
            "embedq.workers.reporting.console_log.redact_before_escaping", lambda _: None
        )
        ConsoleHandler.install(ConsoleOptions("error", overrides=False))
    logger.error("the job failed")
    assert capsys.readouterr().err.count("the job failed") == 1
