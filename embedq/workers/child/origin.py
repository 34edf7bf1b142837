"""The module or factory call that set up an application, so that a worker can repeat it."""

from __future__ import annotations

import ast
import importlib
import inspect
import operator
from collections.abc import Iterator, Mapping, Sequence
from types import FrameType
from typing import Final, NamedTuple

from embedq.support.imports import is_importing

#: The names under which Flask's command line finds an application factory.
_FACTORY_NAMES: Final = frozenset({"create_app", "make_app"})
#: The functions that call the factory of a "module:factory()" argument. Those that support
#: arguments have them in the local variables `args` and `kwargs`.
_LOADERS: Final = frozenset(
    {
        (__name__, "load"),
        ("flask.cli", "find_app_by_string"),
        ("flask.cli", "find_best_app"),
        ("gunicorn.util", "import_app"),
    }
)


class Origin(NamedTuple):
    """A module to import and, optionally, a function of it to call with literal arguments."""

    module: str
    factory: str = ""
    args: Sequence[object] = ()
    kwargs: Mapping[str, object] = {}

    def load(self) -> object:
        """Import the module, and return it or the result of the factory."""
        module = importlib.import_module(self.module)
        if not self.factory:
            return module
        args, kwargs = self.args, self.kwargs
        return operator.attrgetter(self.factory)(module)(*args, **kwargs)

    @property
    def is_importing(self) -> bool:
        """Whether this process has started to import the module and has not finished."""
        return is_importing(self.module)

    def __str__(self) -> str:
        """Omit the arguments, which may be secret."""
        arguments = "..." if self.args or self.kwargs else ""
        return f"{self.module}:{self.factory}({arguments})" if self.factory else self.module


def parse_call(module: str, expression: str) -> Origin:
    """Parse a call such as `create_app("test", debug=True)`, or raise ValueError."""
    try:
        call = ast.parse(expression.strip(), mode="eval").body
        if isinstance(call, ast.Call):
            factory = ast.unparse(call.func)
            args = tuple(map(ast.literal_eval, call.args))
            kwargs = {each.arg or "": ast.literal_eval(each.value) for each in call.keywords}
            if all(map(str.isidentifier, [*factory.split("."), *kwargs])):
                return Origin(module, factory, args, kwargs)
    except (SyntaxError, TypeError) as error:
        raise ValueError(expression) from error
    raise ValueError(expression)


def current_origin() -> Origin | None:
    """Return the innermost import or factory call in progress, unless it is the main module."""
    for frame in _callers():
        name = frame.f_globals.get("__name__", "__main__")
        if frame.f_code.co_name == "<module>":
            return None if name in {"__main__", "__mp_main__"} else Origin(name)
        if loader := _loader_of(frame):
            variables = loader.f_locals
            if isinstance(origin := variables.get("self"), Origin):
                return origin
            factory = frame.f_code.co_name
            if getattr(frame.f_globals.get(factory), "__code__", None) is frame.f_code:
                args, kwargs = variables.get("args", ()), variables.get("kwargs", {})
                return Origin(name, factory, tuple(args), dict(kwargs))
    return None


def current_factory_call() -> FrameType | None:
    """Return the frame of the application factory that is running, if there is one."""
    calls = (
        frame
        for frame in _callers()
        if frame.f_code.co_name in _FACTORY_NAMES or _loader_of(frame)
    )
    return next(calls, None)


def _callers() -> Iterator[FrameType]:
    """Yield the calling frames, up to and including the innermost module body."""
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = None if frame.f_code.co_name == "<module>" else frame.f_back


def _loader_of(frame: FrameType) -> FrameType | None:
    caller = frame.f_back
    if caller and (caller.f_globals.get("__name__"), caller.f_code.co_name) in _LOADERS:
        return caller
    return None
