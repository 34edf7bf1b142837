"""Application hooks for worker start, worker stop and each handler call."""

from __future__ import annotations

import inspect
import logging
import operator
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from contextvars import ContextVar, copy_context
from functools import partial
from types import CoroutineType, FrameType, FunctionType, TracebackType
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar, cast

import msgspec

from embedq.errors import InvalidOption, short_repr
from embedq.workers.child.origin import Origin, current_factory_call, current_origin
from embedq.workers.consumer.signature import inspect_signature, is_async

if TYPE_CHECKING:
    from embedq.telemetry.propagation import Variables
    from embedq.workers.hooks.interrupts import Interrupts

_log = logging.getLogger("embedq.workers")

Hook = Callable[[], Any]
#: Runs a hook of the other kind: `async def` for a function, and `def` for a coroutine.
HookRunner = Callable[[Hook], object]
_T = TypeVar("_T")
_HookT = TypeVar("_HookT", bound=Hook)
_APPLICATION: Final = "init_app"
PROPAGATE: Final = "propagate"
#: The hooks of the broker whose start or stop hook is running.
_CALLING: Final[ContextVar[Hooks | None]] = ContextVar("embedq_calling_hooks", default=None)


class HookReference(NamedTuple):
    """Describes a hook to a worker process. `origin` is the code that registered it, if known."""

    kind: str
    name: str
    origin: Origin | None
    #: Whether the application was still importing the origin when it described the hook.
    is_importing: bool = False
    #: Whether a worker may run the origin, which can have other side effects, to get the hook.
    may_load: bool = False
    #: Whether another hook registered it. A worker calls that hook too, which decides for itself.
    is_nested: bool = False
    #: Identifies a function without state, even if its module was executed more than once.
    definition: str | None = None

    @property
    def label(self) -> str:
        """The hook's name in messages, which is the same in every process."""
        return self.kind if self.kind == _APPLICATION else f"{self.kind}({self.name})"


class Registration(msgspec.Struct, eq=False):
    """A hook, and the call of an application factory during which it was registered."""

    hook: Hook
    reference: HookReference
    factory_call: FrameType | None


class Hooks:
    """The hooks of one broker. Registering the same function again has no effect."""

    def __init__(self) -> None:
        #: "module:function" names that a worker process calls before it imports its handler.
        self.worker_setup: list[str] = []
        #: The application factory that a worker process calls before it imports its handler.
        self.factory: Origin | None = None
        self.registrations: tuple[Registration, ...] = ()
        #: The functions that return the context managers around a handler, outermost first.
        self.around: tuple[Hook, ...] = ()
        #: The context variables that are set from the headers of each message.
        self.variables: Variables = ()
        #: Whether there are such functions or variables.
        self.encloses_handlers = False
        #: Called after a new hook is registered, which running worker processes lack.
        self.on_register: list[Callable[[], object]] = []
        self._interrupts: Interrupts | None = None
        #: The context variables that the start hooks have set.
        self._start_values: dict[ContextVar[Any], object] = {}

    def on_worker_start(self, hook: _HookT, *, import_in_workers: bool = False) -> _HookT:
        """Register a function that each process calls before its first handler."""
        _check_hook("on_worker_start", hook)
        self._register("on_worker_start", hook, may_load=import_in_workers)
        return hook

    def on_worker_stop(self, hook: _HookT, *, import_in_workers: bool = False) -> _HookT:
        """Register a function that each process calls after its last handler."""
        _check_hook("on_worker_stop", hook)
        self._register("on_worker_stop", hook, may_load=import_in_workers)
        return hook

    def around_handler(self, hook: _HookT, *, import_in_workers: bool = False) -> _HookT:
        """Register a context manager factory, or a generator function that yields once."""
        _check_hook("around_handler", hook, may_yield=True)
        # Like a WSGI server's workers, embedq's can import the module of a Flask application.
        self._register("around_handler", hook, may_load=import_in_workers or _is_app_context(hook))
        return hook

    def propagate(self, variable: ContextVar[Any]) -> None:
        """Register a context variable. As for a hook, a worker process cannot start without it."""
        self._register(PROPAGATE, variable.get, may_load=False, name=variable.name)

    @property
    def has_application(self) -> bool:
        """Whether `init_app` was called."""
        return any(each.reference.kind == _APPLICATION for each in self.registrations)

    def init_app(self, context: Hook) -> None:
        """Set the context manager factory that encloses all handlers and other hooks.

        This removes the hooks of earlier calls of the running application factory.
        """
        if (call := current_factory_call()) is not None:
            self.set_registrations(
                each
                for each in self.registrations
                if (other := each.factory_call or call) is call or other.f_code is not call.f_code
            )
        self._register(_APPLICATION, context, may_load=True)

    def _register(self, kind: str, hook: Hook, *, may_load: bool, name: str = "") -> None:
        reference = HookReference(
            kind,
            name or _name_of(hook),
            current_origin(),
            may_load=may_load,
            is_nested=_CALLING.get() is self,
            definition=_definition_of(hook),
        )
        new = Registration(hook, reference, current_factory_call())
        for known in self.registrations:
            if known.reference.kind != kind:
                continue
            if known.hook == hook:
                known.factory_call = known.factory_call and new.factory_call
                if may_load:
                    known.reference = reference
                return
            # Only the innermost application context has an effect.
            if kind == _APPLICATION or (_is_app_context(hook) and _is_app_context(known.hook)):
                self.set_registrations(new if h is known else h for h in self.registrations)
                break
        else:
            self.set_registrations([*self.registrations, new])
        for callback in list(self.on_register):
            callback()

    def set_registrations(self, registrations: Iterable[Registration]) -> None:
        """Replace all hooks. Running handlers keep the previous ones."""
        self.registrations = tuple(registrations)
        around = [*self._of_kind(_APPLICATION), *self._of_kind("around_handler")]
        self.around = tuple(map(_as_context_manager, around))
        self.variables = tuple(cast("Any", get).__self__ for get in self._of_kind(PROPAGATE))
        self.encloses_handlers = bool(self.around or self.variables)

    def references(self) -> tuple[HookReference, ...]:
        """Describe the hooks, in registration order."""
        return tuple(
            each._replace(is_importing=each.origin is not None and each.origin.is_importing)
            for each in (registration.reference for registration in self.registrations)
        )

    def has(self, kind: str) -> bool:
        """Return whether a hook of this kind is registered."""
        return bool(self._of_kind(kind))

    @property
    def interrupts(self) -> Interrupts:
        """Lets a repeated Ctrl-C end the wait for the start and stop hooks."""
        from embedq.workers.hooks.interrupts import Interrupts  # noqa: PLC0415  # lazy import

        self._interrupts = self._interrupts or Interrupts()
        return self._interrupts

    def _of_kind(self, kind: str) -> list[Hook]:
        return [each.hook for each in self.registrations if each.reference.kind == kind]

    def _application_context(self) -> AbstractContextManager[object]:
        context: Hook = next(iter(self._of_kind(_APPLICATION)), nullcontext)
        return cast("AbstractContextManager[object]", context())

    @contextmanager
    def _calling(self) -> Iterator[None]:
        token = _CALLING.set(self)
        try:
            yield
        finally:
            with suppress(ValueError):  # An abandoned coroutine is closed in another context.
                _CALLING.reset(token)

    @property
    def uses_loop(self) -> bool:
        """Whether a start or stop hook is `async def`."""
        return any(is_async(each.hook) for each in self.registrations)

    def run_start(self, run_async: HookRunner) -> None:
        """Call the start hooks in registration order. Exceptions propagate."""
        for hook in self._start_hooks():
            self._run(hook, run_async)

    async def arun_start(self, run_sync: HookRunner = operator.call) -> None:
        """Async variant of `run_start`."""
        for hook in self._start_hooks():
            await self._arun(hook, run_sync)

    def run_stop(self, run_async: HookRunner) -> None:
        """Call the stop hooks in reverse order, logging their exceptions."""
        with self._start_context():
            for hook in reversed(self._of_kind("on_worker_stop")):
                with _log_failure(hook):
                    self._run(hook, run_async)

    async def arun_stop(self, run_sync: HookRunner) -> None:
        """Async variant of `run_stop`."""
        with self._start_context():
            for hook in reversed(self._of_kind("on_worker_stop")):
                with _log_failure(hook):
                    await self._arun(hook, run_sync)

    def _start_hooks(self) -> Iterator[Hook]:
        called, before = 0, copy_context()
        while called < len(hooks := self._of_kind("on_worker_start")):  # a hook may add another
            yield hooks[called]
            called += 1
        self._start_values = {
            variable: value
            for variable, value in copy_context().items()
            if variable not in before or before[variable] is not value
        }

    @contextmanager
    def _start_context(self) -> Iterator[None]:
        """Set the variables of the start hooks that are missing, as in another task or thread."""
        values, self._start_values = self._start_values, {}
        with ExitStack() as stack:
            for variable in values.keys() - copy_context():
                stack.callback(variable.reset, variable.set(values[variable]))
            yield

    def _run(self, hook: Hook, run_async: HookRunner) -> None:
        if is_async(hook):
            run_async(partial(self._await_hook, hook))
        else:
            self._call_hook(hook)

    async def _arun(self, hook: Hook, run_sync: HookRunner) -> None:
        if is_async(hook):
            await self._await_hook(hook)
        else:
            run_sync(partial(self._call_hook, hook))

    def _call_hook(self, hook: Hook) -> None:
        value = None
        with PreserveError(self._calling()), self._application_context():
            value = hook()
        if isinstance(value, CoroutineType):  # Unlike a task, it does not run by itself.
            value.close()  # Avoids a "never awaited" warning later.
            raise TypeError(
                f"the hook {_name_of(hook)} returned a coroutine that was never awaited: declare "
                "the hook and its decorators with async def, or use functools.partial instead of "
                "a lambda"
            )

    async def _await_hook(self, hook: Hook) -> None:
        import asyncio  # noqa: PLC0415 - only async hooks load it

        try:
            with PreserveError(self._calling()), self._application_context():
                await hook()
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            raise RuntimeError("the hook awaited a cancelled task or future") from error

    def call(self, handler: Callable[..., object], *arguments: object) -> object:
        """Call a `def` handler inside the synchronous `around_handler` hooks."""
        call = _HandlerCall(partial(handler, *arguments))
        _call_inside(self.around, call)
        return call.result

    async def acall(self, handler: Callable[..., Any], *arguments: object) -> object:
        """Await an `async def` handler inside all `around_handler` hooks."""
        call = _HandlerCall(partial(handler, *arguments))
        await _await_inside(self.around, call)
        return call.result


class _HandlerCall(msgspec.Struct):
    """The progress of one call through the `around_handler` hooks."""

    handler: Hook
    has_started: bool = False
    #: Remains None if a hook suppresses the handler's exception.
    result: object = None
    #: The exception of a hook that has prevented the start. No outer hook can suppress it.
    start_error: BaseException | None = None


def _call_inside(hooks: tuple[Hook, ...], call: _HandlerCall) -> None:
    """Nest the hooks by recursion, because `ExitStack` fails if one raises a frozen error."""
    if not hooks:
        call.has_started = True
        call.result = call.handler()
        return
    try:
        manager = hooks[0]()
        if hasattr(manager, "__enter__"):
            manager = PreserveError(manager)
        elif hasattr(manager, "__aenter__"):
            manager = nullcontext()
        with manager:
            _call_inside(hooks[1:], call)
    except BaseException as error:
        if not call.has_started:
            call.start_error = error
        raise
    if call.start_error is not None:
        raise call.start_error


async def _await_inside(hooks: tuple[Hook, ...], call: _HandlerCall) -> None:
    if not hooks:
        call.has_started = True
        call.result = await call.handler()
        return
    try:
        manager = hooks[0]()
        if hasattr(manager, "__aenter__"):
            async with PreserveError(manager):
                await _await_inside(hooks[1:], call)
        else:
            if hasattr(manager, "__enter__"):  # otherwise `with` raises TypeError
                manager = PreserveError(manager)
            with manager:
                await _await_inside(hooks[1:], call)
    except BaseException as error:
        if not call.has_started:
            call.start_error = error
        raise
    if call.start_error is not None:
        raise call.start_error


@contextmanager
def _log_failure(hook: Hook) -> Iterator[None]:
    try:
        yield
    except Exception:  # noqa: BLE001 - shutdown must continue
        _log.exception("on_worker_stop hook %r failed", hook)


def _as_context_manager(hook: Hook) -> Hook:
    if inspect.isgeneratorfunction(hook):
        return contextmanager(hook)
    return asynccontextmanager(hook) if inspect.isasyncgenfunction(hook) else hook


def _is_app_context(hook: Hook) -> bool:
    """Return whether a hook is the `app_context` method of a Flask application."""
    owner = type(getattr(hook, "__self__", None))
    return getattr(hook, "__name__", "") == "app_context" and any(
        base.__module__ == "flask.app" for base in owner.__mro__
    )


def _name_of(hook: Hook) -> str:
    function = getattr(hook, "func", hook)  # functools.partial
    named = function if hasattr(function, "__qualname__") else type(function)
    module = getattr(named, "__module__", None) or "builtins"
    return f"{module.replace('__mp_main__', '__main__')}.{named.__qualname__}"


def _definition_of(hook: Hook) -> str | None:
    """Return the place where a function is defined, unless it has state of its own."""
    function = inspect.unwrap(hook) if isinstance(hook, FunctionType) else None
    if not isinstance(function, FunctionType):
        return None
    if function.__closure__ or function.__defaults__ or function.__kwdefaults__:
        return None
    code = function.__code__
    return f"{os.path.realpath(code.co_filename)}:{code.co_firstlineno}:{code.co_qualname}"


def _check_hook(name: str, hook: Hook, *, may_yield: bool = False) -> None:
    yields = inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook)
    problems = {
        short_repr(hook): not callable(hook),
        "an async function": is_async(hook) and may_yield,
        "a generator function": yields and not may_yield,
        "a function that requires arguments": not _takes_no_arguments(hook),
    }
    if problem := next((text for text, applies in problems.items() if applies), None):
        expected = "yields once or returns a context manager" if may_yield else "does not yield"
        raise InvalidOption(
            f"{name} expects a function that takes no arguments and {expected}, got {problem}",
            hint=f"write `@broker.{name}` above `def hook():`",
            argument="hook",
        )


def _takes_no_arguments(hook: Hook) -> bool:
    try:
        inspect_signature(hook).bind()
    except TypeError:
        return False
    except ValueError:  # Some built-in functions have no signature.
        pass
    return True


class PreserveError(Generic[_T]):
    """Wraps a context manager, so that a frozen error of its block propagates unchanged.

    `contextlib.contextmanager` assigns `__traceback__` after its generator has finished. If the
    error refuses that, the exception of the assignment replaces it.
    """

    __slots__ = ("_manager",)

    def __init__(
        self, manager: AbstractContextManager[_T] | AbstractAsyncContextManager[_T]
    ) -> None:
        self._manager: Any = manager

    def __enter__(self) -> _T:
        return self._manager.__enter__()  # type: ignore[no-any-return]

    def __exit__(
        self, kind: object, error: BaseException | None, frames: TracebackType | None
    ) -> Any:  # noqa: ANN401
        try:
            return self._manager.__exit__(kind, error, frames)
        except Exception as failure:
            if error is None or not _is_refused_assignment(failure, error):
                raise
            BaseException.with_traceback(error, frames)
            return False

    async def __aenter__(self) -> _T:
        return await self._manager.__aenter__()  # type: ignore[no-any-return]

    async def __aexit__(
        self, kind: object, error: BaseException | None, frames: TracebackType | None
    ) -> Any:  # noqa: ANN401
        try:
            return await self._manager.__aexit__(kind, error, frames)
        except Exception as failure:
            if error is None or not _is_refused_assignment(failure, error):
                raise
            BaseException.with_traceback(error, frames)
            return False


def _is_refused_assignment(failure: Exception, error: BaseException) -> bool:
    """Return whether `failure` is what an assignment to the traceback of `error` raises."""
    try:
        error.__traceback__ = error.__traceback__
    except Exception as refusal:  # noqa: BLE001 - the application's class can raise anything
        return type(refusal) is type(failure) and refusal.args == failure.args
    return False
