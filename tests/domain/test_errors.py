"""The exception hierarchy: codes, hints and formatting."""

import copy
import importlib
import pickle
import pkgutil
import re
from datetime import timedelta

import pytest

import embedq
from embedq import decisions, errors

ALL = [
    kind
    for kind in vars(errors).values()
    if isinstance(kind, type) and issubclass(kind, errors.EmbedqError)
]
FAMILIES = {
    errors.EmbedqError,
    errors.UsageError,
    errors.DeliveryError,
    errors.QueueError,
    errors.JobError,
    errors.NetworkError,
    errors.StorageError,
}


@pytest.mark.parametrize("kind", ALL)
def test_every_error_has_a_docstring_and_a_hint(kind):
    assert re.fullmatch(r"[a-z_]+", kind.code)
    assert kind.__doc__.splitlines()[0].endswith(".")
    assert isinstance(kind.retryable, bool)
    if kind not in FAMILIES:
        assert kind.hint


def test_codes_are_unique():
    codes = [kind.code for kind in ALL]
    assert len(set(codes)) == len(codes)


def test_only_transient_errors_are_retryable():
    names = {kind.__name__ for kind in ALL if kind.retryable}
    assert names == {
        "HostGone",
        "NoHost",
        "OutboxError",
        "QueueFull",
        "QueuePaused",
        "StoreBusy",
        "StoreFull",
        "WrongVersion",
    }


class Unprintable(int):
    def __repr__(self):
        raise ValueError("no")


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("short", "'short'"),
        (b"bytes", "b'bytes'"),
        (5, "5"),
        (2.5, "2.5"),
        (None, "None"),
        (True, "True"),
        (timedelta(days=1), "datetime.timedelta(days=1)"),
        ("x" * 40, "'" + "x" * 40 + "'"),
        ("x" * 10_000_000, "'" + "x" * 39 + "…"),
        pytest.param(10**10_000, "a huge int", id="10000 digits"),
        pytest.param(Unprintable(), "a huge Unprintable", id="unprintable"),
        (["anything"], "a list"),
        pytest.param(object(), "an object", id="object"),
        *[
            pytest.param(type(name, (), {})(), f"an instance of {name}", id=name)
            for name in ("Engine", "UUID", "SSLContext", "ndarray")
        ],
        pytest.param(type("X" * 999, (), {})(), f"an instance of {'X' * 40}…", id="long name"),
    ],
)
def test_short_repr_truncates_any_value(value, text):
    assert errors.short_repr(value) == text


def test_every_error_is_exported():
    for kind in [*ALL, decisions.DeliveryOutcome, decisions.Retry, decisions.Reject]:
        assert getattr(embedq, kind.__name__) is kind
        assert kind.__name__ in embedq.__all__


@pytest.mark.spark
def test_public_exceptions_are_defined_in_the_errors_module():
    for module in pkgutil.walk_packages(embedq.__path__, "embedq."):
        # Django's models and views can be imported only in a configured project.
        is_django = module.name.endswith(("django.dashboard", "django.urls", ".models"))
        if not (is_django or module.name.endswith("__main__") or ".windows." in module.name):
            importlib.import_module(module.name)
    internal, rest = set(), [errors.EmbedqError]
    while rest:
        kinds = rest.pop().__subclasses__()
        rest += kinds
        internal |= {
            kind
            for kind in kinds
            if kind.__module__.startswith("embedq.") and kind.__module__ != errors.__name__
        }
    # These exceptions are caught inside their own package.
    assert {kind.__name__ for kind in internal} == {"NoApplication", "NoHandler", "ProtocolError"}


def test_str_contains_the_message_and_the_hint():
    error = errors.QueueFull("the queue 'orders' holds 10 messages", queue="orders", length=10)
    assert str(error) == f"the queue 'orders' holds 10 messages\nhint: {errors.QueueFull.hint}"
    assert error.message == "the queue 'orders' holds 10 messages"
    assert error.details == {"queue": "orders", "length": 10}


def test_explicit_hint_overrides_the_default():
    error = errors.StaleLease("too late", hint="look here")
    assert str(error) == "too late\nhint: look here"
    assert errors.StaleLease.hint != "look here"


def test_an_error_without_a_hint_is_one_line():
    assert str(errors.StorageError("broken")) == "broken"


def test_store_in_use_exposes_the_pid():
    error = errors.StoreInUse("in use", pid=17, since="noon")
    assert error.pid == 17
    assert error.details == {"pid": 17, "since": "noon"}
    assert errors.StoreInUse("in use").pid is None


@pytest.mark.parametrize("clone", [copy.copy, lambda error: pickle.loads(pickle.dumps(error))])
def test_errors_can_be_pickled(clone):
    error = clone(errors.StoreInUse("in use", pid=17, hint="stop it"))
    assert (type(error), error.pid, str(error)) == (
        errors.StoreInUse,
        17,
        "in use\nhint: stop it",
    )


def test_retry_and_reject_are_not_embedq_errors():
    assert not issubclass(decisions.DeliveryOutcome, errors.EmbedqError)
    assert decisions.Retry().delay is None
    assert decisions.Retry("10s").delay == "10s"
    assert decisions.Reject().reason == ""
    assert decisions.Reject("no such customer").reason == "no such customer"
