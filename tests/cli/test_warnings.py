"""Log records that a command prints as warnings."""

import logging

from embedq.cli.output import _WarningHandler
from embedq.errors import NoHost


def test_hint_of_a_logged_error_is_printed_on_the_same_line(capsys):
    error = NoHost("the host is suspended", hint="resume it")
    record = logging.LogRecord("embedq", logging.WARNING, "", 0, "retrying: %s", (error,), None)
    _WarningHandler(as_json=False).emit(record)
    assert capsys.readouterr().err == "warning: retrying: the host is suspended; hint: resume it\n"
