"""A resumed job whose error has a class that does not exist, or parts that were not stored."""

import functools
import itertools
import logging
import os
import pprint
import threading
import traceback
from dataclasses import dataclass

import pytest

from embedq import JobFailed, RetryPolicy, astep, await_for, step, wait_for
from embedq.jobs.step_errors.stored_errors import decode_error, encode_error
from tests.jobs.workflows.error_shapes import MIB, READER, Client, Refused, again

ONCE = RetryPolicy(max_attempts=1)
_numbers = itertools.count()


class ServiceError(Exception):
    status = None


class Library:
    """Creates its error class on first use. After `restart`, that class cannot be found."""

    def __init__(self, **members):
        self._name, self._members, self.calls = f"Missing{next(_numbers)}", members, 0

    @functools.cached_property
    def error_class(self):
        return type(self._name, (ServiceError,), self._members)

    def fetch(self):
        self.calls += 1
        raise self.error_class("no such key")

    def restart(self):
        vars(self).pop("error_class").__qualname__ = "Unloaded"


def resume(box, job, between=bool):
    handle = job.enqueue()
    box.run_until_idle()
    assert handle.status().state == "suspended"
    between()
    handle.signal("go")
    return handle


# Classes that are created at run time


def test_error_is_caught_by_its_base_and_has_the_constants_of_its_class(app, box, caplog):
    library = Library(status=404, describe=lambda _: "text")

    @app.job(retry=ONCE)
    def job():
        try:
            step("fetch", library.fetch)
        except ServiceError as error:
            wait_for("go")
            return [str(error), error.status, hasattr(error, "describe"), hasattr(error, "other")]

    assert resume(box, job, library.restart).result() == ["no such key", 404, True, False]
    assert (library.calls, "error_class" in vars(library)) == (1, False)
    assert "subclass of its bases" in caplog.text


@pytest.mark.parametrize("then", ["step", "wait", "return", "raise"])
def test_except_clause_that_creates_the_class_takes_the_same_branch(app, box, then):
    library, effects = Library(), []

    @app.job(retry=ONCE)
    def job():
        try:
            step("fetch", library.fetch)
        except library.error_class:
            branch = "missing"
        except ServiceError:
            if then == "raise":
                raise
            if then == "return":
                return "other"
            branch = "other"
        if then == "step":
            step(branch, effects.append, branch)
        wait_for("go")
        step("finish", effects.append, branch)
        return branch

    assert resume(box, job, library.restart).result() == "missing"
    assert (set(effects), library.calls) == ({"missing"}, 1)


def test_async_job_takes_the_same_branch(app, box):
    library = Library()

    @app.job(retry=ONCE)
    async def job():
        try:
            await astep("fetch", library.fetch)
        except library.error_class:
            await await_for("go")
            return "missing"
        except ServiceError:
            return await astep("other", str, "other")

    assert resume(box, job, library.restart).result() == "missing"


def test_class_that_a_later_step_creates_does_not_repeat_the_run(app, box):
    library, runs = Library(), []

    @app.job(retry=ONCE)
    def job():
        runs.append(None)
        for name in ("first", "second"):
            try:
                step(name, library.fetch)
            except ServiceError:
                if name == "first":
                    wait_for("go")

    resume(box, job, library.restart).result()
    assert (len(runs), library.calls) == (2, 2)


def test_except_clause_that_creates_another_class_in_every_run_is_refused(app, box):
    library, effects = Library(), []

    @app.job
    def job():
        vars(library).pop("error_class", None)
        try:
            step("fetch", library.fetch)
        except library.error_class:
            wait_for("go")
        except ServiceError:
            step("other", effects.append, "other")

    handle = resume(box, job)
    with pytest.raises(JobFailed, match=r"(?s)step 'fetch'.*before the job calls the step"):
        handle.result()
    assert (effects, handle.status().attempts) == ([], 1)


def test_final_error_of_a_renamed_class_is_not_reopened_after_its_fallback(app, box):
    library, caught = Library(), [ServiceError]

    @app.job
    def job():
        try:
            step.using(retry=ONCE)("fetch", library.fetch)
        except tuple(caught):
            step("fallback", int)
        wait_for("go")

    handle = resume(box, job, lambda: (library.restart(), caught.clear()))
    with pytest.raises(JobFailed, match="did not handle the stored error"):
        handle.result()


def test_substitute_can_be_stored_again():
    library = Library(status=404)
    data = encode_error(library.error_class("text"))
    library.restart()
    error = again(decode_error(data, READER))
    assert (isinstance(error, ServiceError), error.status, str(error)) == (True, 404, "text")


# Formatting


class Opaque:
    def __init__(self):
        self._text = "text"

    def read(self):
        return self._text


@dataclass
class Record:
    callback: object


class DescribedError(Exception):
    def __repr__(self):
        return self.part.read()


PARTS = {
    "object": Opaque,
    "function": lambda: len,
    "lock": threading.Lock,
    "sized object": lambda: Client(1),
    "record": lambda: Record(len),
    "list": lambda: [len, Opaque()],
    "mapping": lambda: type(os.environ)({"TOKEN": "secret"}, str, str, str, str),
    "large text": lambda: "x" * 2 * MIB,
    "large dict": lambda: {"key": "x" * 2 * MIB},
}


def log(message, *args, **options):
    record = logging.LogRecord("app", logging.ERROR, "", 0, message, args, options.get("exc_info"))
    return logging.Formatter().format(record)


def texts_of(value):
    conversions = (str, repr, ascii, format, "{!s:>9}".format, "%s".__mod__, pprint.pformat, log)
    return [convert(value) for convert in conversions] + [log("%s", value), log("%r %s", value, 1)]


@pytest.mark.parametrize("kind", PARTS)
def test_error_and_its_attributes_can_be_formatted(kind):
    error = OSError(2, "failed", part := PARTS[kind]())
    error.part, error.__cause__ = part, ValueError(part)
    replayed = again(error)
    cause = replayed.__cause__
    for value in (replayed, replayed.part, replayed.filename, cause, cause.args[0]):
        assert all(texts_of(value))
    assert "direct cause" in log("failed", exc_info=(OSError, replayed, None))


def test_traceback_shows_a_cause_and_notes_that_were_not_stored():
    error = DescribedError("start" + "x" * 2 * MIB)
    error.part, error.__notes__, error.__cause__ = Opaque(), [error.args[0]], KeyError()
    replayed = decode_error(encode_error(error).replace(b"KeyError", b"Renamed"), READER)
    assert "DescribedError: startxxx" in "".join(traceback.format_exception(replayed))
    assert repr(replayed).startswith("DescribedError(")
    assert f"{replayed.__cause__} {replayed.part:>14}" == "<not stored> <not stored>"
    for owner, name in ((replayed.__cause__, "args"), (replayed.part, "read")):
        with pytest.raises(Refused):
            getattr(owner, name)


@pytest.mark.parametrize("kind", ["object", "large text"])
def test_job_that_logs_a_placeholder_continues_with_a_warning(app, box, caplog, kind):
    def fail():
        error = ValueError("failed")
        error.part = PARTS[kind]()
        raise error

    @app.job(retry=ONCE)
    def job():
        try:
            step("call", fail)
        except ValueError as error:
            text = log("%.12s", error.part)
            wait_for("go")
            return text

    assert resume(box, job).result() == "<not stored>"
    (warning,) = (each for each in caplog.messages if "placeholder" in each)
    assert "step 'call'" in warning
    assert "error.part" in warning


@pytest.mark.parametrize("is_async", [False, True])
def test_placeholder_cannot_start_the_steps_of_another_branch(app, box, is_async):
    effects = []

    def fail():
        error = ValueError("failed")
        error.part = len
        raise error

    def branch(error):
        return "stored" if "not stored" in f"{error.part}" else "original"

    def job():
        try:
            step("call", fail)
        except ValueError as error:
            step(branch(error), effects.append, branch(error))
        wait_for("go")
        wait_for("end")
        step("last", int)

    async def async_job():
        try:
            await astep("call", fail)
        except ValueError as error:
            await astep(branch(error), effects.append, branch(error))
        await await_for("go")
        await await_for("end")
        await astep("last", int)

    handle = resume(box, app.job(async_job if is_async else job))
    with pytest.raises(JobFailed, match=r"lacks error\.part.*'stored'.*'original'"):
        handle.result()
    assert effects == ["original"]
    app.jobs.redrive([handle.id], accept_changes=True)
    box.run_until_idle()
    handle.signal("end")
    handle.result()
    assert effects == ["original", "stored"]


def test_large_part_that_the_job_does_not_read_allows_names_from_data(app, box):
    pending = [1, 2]

    def fail():
        error = ValueError("failed")
        error.body = b"x" * 2_000_000
        raise error

    @app.job
    def job():
        with pytest.raises(ValueError, match="failed"):
            step("call", fail)
        for user in pending.copy():
            step(f"send-{user}", pending.remove, user)
            wait_for("go")

    resume(box, job)
    box.run_until_idle()
    assert not pending
