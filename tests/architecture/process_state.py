"""Records the global state of this process on Linux. Importing it does not import embedq."""

import atexit
import csv
import faulthandler
import gc
import locale
import logging
import multiprocessing.spawn
import os
import resource
import signal
import socket
import sqlite3
import sys
import threading
import warnings
from collections import Counter
from contextlib import suppress
from pathlib import Path
from types import FunctionType, ModuleType

PROC = Path("/proc/self")
OWN_PACKAGES = ("embedq", "pyspark_embedq", "pytest_embedq")
#: These modules import embedq's functions by name.
APPLICATION_MODULES = ("__main__", "__mp_main__", "application")


class Baseline:
    """The state of the process when the object was created."""

    def __init__(self):
        assert "embedq" not in sys.modules, "create the baseline before importing embedq"
        self._hooks = Counter()
        self._record_calls(os, "register_at_fork", "fork hook")
        self._record_calls(atexit, "register", "exit handler")
        self._record_calls(threading, "_register_atexit", "exit handler")
        self._record_calls(sys, "addaudithook", "audit hook")
        self._settings = settings()
        self._callables = callables()
        self._resources = resources()

    def _record_calls(self, module, name, kind):
        """Count the hooks that embedq registers, because Python cannot list them."""
        original = getattr(module, name)

        def register(*args, **kwargs):
            frame = sys._getframe(1)
            if frame.f_code.co_name == name:  # the wrapper in the platform layer
                frame = frame.f_back
            caller = frame.f_globals["__name__"]
            if caller.startswith(OWN_PACKAGES):
                self._hooks[f"{kind} of {caller}"] += 1
            return original(*args, **kwargs)

        setattr(module, name, register)

    def changes(self):
        """Return a counter with the name of each difference from the baseline."""
        gc.collect()
        found = self._hooks + (resources() - self._resources)
        current = settings()
        for name in current.keys() | self._settings.keys():
            if current.get(name) != self._settings.get(name):
                found[name] += 1
        for name, value in callables().items():
            if self._callables.get(name, value) is not value or is_own_function(value):
                found[f"replaced {name}"] += 1
        return found


def settings():
    """Return the process-wide settings by name."""
    status = dict(line.split(":", 1) for line in (PROC / "status").read_text().splitlines())
    state = {
        "blocked signals": status["SigBlk"],
        "csv field limit": csv.field_size_limit(),
        "exception hooks": (sys.excepthook, sys.unraisablehook, threading.excepthook),
        "faulthandler": faulthandler.is_enabled(),
        "garbage collector": (gc.isenabled(), gc.get_threshold(), list(gc.callbacks)),
        "import hooks": (list(sys.meta_path), list(sys.path_hooks)),
        "import path": list(sys.path),
        "locale": locale.setlocale(locale.LC_ALL),
        "logging.lastResort": logging.lastResort.formatter,
        "multiprocessing executable": os.fsdecode(multiprocessing.spawn.get_executable()),
        "multiprocessing start method": multiprocessing.get_start_method(allow_none=True),
        "open-file limit": resource.getrlimit(resource.RLIMIT_NOFILE),
        "recursion limit": sys.getrecursionlimit(),
        "socket timeout": socket.getdefaulttimeout(),
        "sqlite3 adapters": (dict(sqlite3.adapters), dict(sqlite3.converters)),
        "standard streams": (sys.stdin, sys.stdout, sys.stderr, sys.stdout.line_buffering),
        "switch interval": sys.getswitchinterval(),
        "trace functions": (sys.gettrace(), sys.getprofile()),
        "umask": status.get("Umask"),
        "warnings filters": list(warnings.filters),
        "working directory": Path.cwd(),
    }
    for number in signal.Signals:
        state[f"handler of {number.name}"] = signal.getsignal(number)
    for name, value in os.environ.items():
        state[f"environment variable {name}"] = value
    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        if not isinstance(logger, logging.Logger) or logger.name.startswith(OWN_PACKAGES):
            continue
        if logger.level:
            state[f"level of logger {logger.name}"] = logger.level
        if logger.handlers:
            state[f"handlers of logger {logger.name}"] = list(logger.handlers)
        if logger.filters:
            state[f"filters of logger {logger.name}"] = list(logger.filters)
    return state


def callables():
    """Return the functions, classes and methods of other packages by qualified name."""
    found = {}
    for name, module in sys.modules.copy().items():
        if name.startswith(OWN_PACKAGES + APPLICATION_MODULES) or type(module) is not ModuleType:
            continue
        for key, value in vars(module).copy().items():
            found[f"{name}.{key}"] = value
            # Unlike this check, isinstance() would evaluate Django's lazy objects.
            if issubclass(type(value), type) and value.__module__ == name:
                for attribute, member in vars(value).copy().items():
                    found[f"{name}.{value.__qualname__}.{attribute}"] = function_of(member)
    return {name: value for name, value in found.items() if callable(value)}


def function_of(member):
    if type(member) in (classmethod, staticmethod):
        return member.__func__
    return member


def is_own_function(value):
    """Return whether embedq defines a function. `functools.wraps` overwrites its `__module__`."""
    if type(value) is not FunctionType:
        return False
    return value.__globals__.get("__name__", "").startswith(OWN_PACKAGES)


def resources():
    """Count the threads, child processes and file descriptors."""
    found = Counter()
    names = {str(thread.native_id): thread.name for thread in threading.enumerate()}
    for task in (PROC / "task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            name = names.get(task.name) or (task / "comm").read_text().strip()
            found[f"thread {name}"] += 1
            for _pid in (task / "children").read_text().split():
                found["child process"] += 1
    found["file descriptor"] = len(list((PROC / "fd").iterdir()))
    return found
