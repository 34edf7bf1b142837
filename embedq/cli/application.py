"""Load the broker that a MODULE:BROKER or MODULE:FACTORY() argument refers to."""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import logging
import os
import sys
import traceback
from pathlib import Path, PureWindowsPath
from types import FunctionType, ModuleType
from typing import Final

from embedq.app.broker import Broker, all_brokers
from embedq.errors import UsageError
from embedq.platform.shell import quote
from embedq.support.imports import imported_module
from embedq.workers.child import origin

_HINT: Final = "pass the module and the name of its broker, such as shop.queues:broker"


class NoApplication(UsageError):
    """The broker cannot be loaded. `traceback` is set if importing its module failed."""

    code = "no_application"
    hint = _HINT

    def __init__(self, message: str, hint: str | None = None, trace: str = "") -> None:
        super().__init__(message, hint=hint)
        self.traceback = trace


def load(reference: str) -> Broker:
    """Import `module:broker` and return the broker, or raise NoApplication.

    The name is optional if the module has one broker. It can also name an application that was
    passed to `init_app`, or be a call of an application factory with literal arguments. The
    working directory is searched first.
    """
    drive = reference[:2] if reference[1:3] in {":\\", ":/"} else ""
    module_name, _, name = reference.removeprefix(drive).partition(":")
    _check_module_name(reference, drive + module_name)
    if "" not in sys.path:
        sys.path.insert(0, "")
    importlib.invalidate_caches()
    module = _import(module_name)
    if "(" in name:
        return _call_factory(module, name)
    broker = _named_broker(module, name) if name else _only_broker(module)
    if not broker.consumers.hooks.has_application and (factory := _flask_factory(module)):
        logging.getLogger("embedq").warning(
            "handlers run without a Flask application context, because %s() was not called; "
            "pass %s instead of %s",
            *(factory, quote(f"{module_name}:{factory}()"), quote(reference)),
        )
    return broker


def _flask_factory(module: ModuleType) -> str | None:
    """Return the name of a function in the module that calls embedq's `init_app`."""
    flask = imported_module("embedq.contrib.flask")
    if flask is None:
        return None
    for name, each in vars(module).items():
        # Not `isfunction`, which would evaluate proxies such as `flask.request`.
        if type(each) is not FunctionType or each is flask.init_app:
            continue
        if any(each.__globals__.get(used) is flask.init_app for used in each.__code__.co_names):
            return name
    return None


def _check_module_name(reference: str, module: str) -> None:
    if not module:
        raise NoApplication(f"missing module name in {reference!r}")
    if module.endswith(".py") or "/" in module or "\\" in module:
        path = PureWindowsPath(module.removesuffix(".py"))  # accepts both separators
        hint = f"use {'.'.join(path.parts).strip('.')}:broker"
        if path.root:
            hint = f"run the command in the directory of that file, and use {path.name}:broker"
        raise NoApplication(f"expected a module name, got the file {module}", hint)


def _import(name: str) -> ModuleType:
    try:
        _set_up_django()
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        missing = error.name or ""
        if name != missing and not name.startswith(f"{missing}."):
            raise _import_error(name, error) from error
        raise NoApplication(
            f"module {missing!r} not found",
            "run the command from the directory that contains it, in the right Python environment",
        ) from error
    except (Exception, SystemExit) as error:
        raise _import_error(name, error) from error


def _set_up_django() -> None:
    if os.environ.get("DJANGO_SETTINGS_MODULE") and importlib.util.find_spec("django"):
        from embedq.contrib.django import setup  # noqa: PLC0415

        setup()


def _import_error(module: str, error: BaseException) -> NoApplication:
    failure = _failure(f"cannot import module {module!r}", error)
    is_django = type(error).__name__ in {"AppRegistryNotReady", "ImproperlyConfigured"}
    if is_django and not os.environ.get("DJANGO_SETTINGS_MODULE"):
        failure.hint = "set DJANGO_SETTINGS_MODULE, or use `python manage.py runconsumers`"
    elif isinstance(error, ImportError) and Path("__init__.py").exists():
        package = Path.cwd().name
        if error.name in {None, package}:  # None for a relative import
            failure.hint = f"see the traceback, or pass {package}.{module} in the parent directory"
    return failure


def _failure(problem: str, error: BaseException) -> NoApplication:
    """Summarize an exception of the application in one line. Its own hint is kept."""
    message, _, hint = str(error).partition("\nhint: ")
    first_line = message.partition("\n")[0]
    return NoApplication(
        f"{problem}: {type(error).__name__}: {first_line}",
        hint.partition("\n")[0] or "see the traceback for the location of the error",
        _format_traceback(error),
    )


def _format_traceback(error: BaseException) -> str:
    """Format the traceback without the frames of the import machinery."""
    frames = traceback.extract_tb(error.__traceback__)
    application_frames = [
        frame
        for frame in frames
        if not frame.filename.startswith("<frozen")
        and frame.filename not in {__file__, importlib.__file__, origin.__file__}
    ]
    lines = traceback.format_list(application_frames)
    lines += traceback.format_exception_only(error)
    return "Traceback (most recent call last):\n" + "".join(lines)


def _attribute(module: ModuleType, name: str) -> object:
    found: object = module
    for part in name.split("."):
        if not hasattr(found, part):
            raise NoApplication(
                f"module {module.__name__!r} has no attribute {name!r}", _brokers_hint(module)
            )
        found = getattr(found, part)
    return found


def _broker_of(value: object) -> Broker | None:
    """Return a broker, or the broker of an application that was passed to `init_app`."""
    extensions = inspect.getattr_static(value, "extensions", None)
    found = extensions.get("embedq") if type(extensions) is dict else value
    return found if isinstance(found, Broker) else None


def _named_broker(module: ModuleType, name: str) -> Broker:
    found = _attribute(module, name)
    if (broker := _broker_of(found)) is not None:
        return broker
    reference, hint = f"{module.__name__}:{name}", _brokers_hint(module)
    if inspect.isfunction(found):
        call = quote(f"{reference}()")
        hint = f"to call an application factory, add parentheses and quotes: {call}"
    raise NoApplication(f"{reference} must be a Broker, got {type(found).__name__}", hint)


def _call_factory(module: ModuleType, expression: str) -> Broker:
    try:
        factory = origin.parse_call(module.__name__, expression)
    except ValueError:
        raise NoApplication(
            f"expected a function call with literal arguments, got {expression!r}",
            """for example, "shop:create_app()" or "shop:create_app('live', debug=False)\"""",
        ) from None
    _attribute(module, factory.factory)
    try:
        result = factory.load()
    except (Exception, SystemExit) as error:
        raise _failure(f"{factory} failed", error) from error
    broker = _broker_of(result)
    if broker is None:
        candidates = set(_brokers(module).values()) or {
            each for each in all_brokers() if len(each.consumers)
        }
        if len(candidates) != 1:
            raise NoApplication(
                f"{factory} must return a Broker or an application that has one, "
                f"got {type(result).__name__}",
                "return the broker, or call embedq.contrib.flask.init_app(app, broker)",
            )
        (broker,) = candidates
    broker.consumers.hooks.factory = factory
    return broker


def _only_broker(module: ModuleType) -> Broker:
    found = _brokers(module)
    distinct = list({id(broker): broker for broker in found.values()}.values())
    if len(distinct) == 1:
        return distinct[0]
    if found:
        raise NoApplication(
            f"module {module.__name__!r} has several brokers", _brokers_hint(module)
        )
    raise NoApplication(f"module {module.__name__!r} has no top-level Broker")


def _brokers(module: ModuleType) -> dict[str, Broker]:
    """Return the module's brokers by name or, if it has none, those of its applications."""
    variables = vars(module).items()
    return {name: each for name, each in variables if isinstance(each, Broker)} or {
        name: broker for name, each in variables if (broker := _broker_of(each)) is not None
    }


def _brokers_hint(module: ModuleType) -> str | None:
    names = [f"{module.__name__}:{name}" for name in _brokers(module)]
    return f"available brokers: {', '.join(names)}" if names else None
