"""Find out what an asyncio task awaits, and which future awaits a thread.

asyncio has no public interface for either, so this module reads its frames and some of its
private attributes. Where one is missing, the answer is that nothing is known.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import math
import re
import threading
from asyncio import AbstractEventLoop, Future, Task
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future as ExecutorFuture
from contextlib import suppress
from contextvars import Context
from functools import partial
from itertools import islice
from types import FrameType, FunctionType, GeneratorType, MethodType
from typing import Any, Final, TypeGuard, cast
from weakref import WeakKeyDictionary

from embedq.support.frames import frame_of, innermost_frames, variables, walk
from embedq.support.imports import imported_module

Timer = asyncio.TimerHandle | asyncio.Timeout

_TASKS: Final = "asyncio.tasks"
_GROUPS: Final = "asyncio.taskgroups"
_EXECUTOR: Final = "concurrent.futures.thread"
_EXECUTORS: Final = (_EXECUTOR, "embedq.support.executors")
_THREAD_MODULES: Final = frozenset({"threading", "queue", *_EXECUTORS})
#: A task in one of these modules can wait for another task as well as for a callback.
_SYNCHRONIZATION: Final = frozenset({"asyncio.locks", "asyncio.queues"})
#: nest_asyncio replaces `asyncio.Task` with the Python class, so tasks can have either class.
_TASK_TYPES: Final = tuple(getattr(asyncio.tasks, name, Task) for name in ("_CTask", "_PyTask"))

#: Whether each future was found in an executor, so that it needs only one search.
_is_submitted: WeakKeyDictionary[ExecutorFuture[Any], bool] = WeakKeyDictionary()


def is_task(future: object) -> TypeGuard[Task[Any]]:
    """Return whether an object is an asyncio task."""
    return isinstance(future, _TASK_TYPES)


def tasks_with_contexts(loop: AbstractEventLoop) -> Iterator[tuple[Task[Any], Context]]:
    """Yield each unfinished task of a loop, and its context."""
    for task in asyncio.all_tasks(loop):
        if (context := context_of(task)) is not None:
            yield task, context


def context_of(task: Task[Any]) -> Context | None:
    """Return the context in which a task runs."""
    get_context = getattr(task, "get_context", None)  # it is new in Python 3.12
    context = get_context() if get_context else getattr(task, "_context", None)
    if isinstance(context, Context):
        return context
    # The contexts of its callbacks are among the referents too.
    others = {id(each) for _, each in getattr(task, "_callbacks", None) or ()}
    found = [each for each in gc.get_referents(task) if type(each) is Context]
    return next((each for each in found if id(each) not in others), found[0] if found else None)


def creation_context(future: Future[Any]) -> Context:
    """Return a copy of the context in which `asyncio.wrap_future` has made a future."""
    return next((each for _, each in getattr(future, "_callbacks", None) or ()), Context())


def waiter(task: Task[Any]) -> Future[Any] | None:
    """Return the future that wakes a task, or None if the task is ready to run."""
    future = getattr(task, "_fut_waiter", None)
    return None if future is None or future.done() else future


def _callbacks(future: Future[Any]) -> list[object]:
    return [callback for callback, _ in getattr(future, "_callbacks", None) or ()]


def _coroutines(task: Task[Any]) -> Iterator[tuple[object, FrameType]]:
    each: object = task.get_coro()
    while frame := frame_of(each):
        if _module(frame) != "asyncio.futures":  # only the Python class of futures has a frame
            yield each, frame
        each = getattr(each, "cr_await", None) or getattr(each, "gi_yieldfrom", None)


def frames(task: Task[Any]) -> list[FrameType]:
    """Return the frames of a suspended task, the outermost first."""
    return [frame for _, frame in _coroutines(task)]


def is_running(task: Task[Any]) -> bool:
    """Return whether a task is executing. Any thread can call this."""
    return bool(getattr(task.get_coro(), "cr_running", False))


def handled_exception(task: Task[Any]) -> BaseException | None:
    """Return what `sys.exception` would return in a suspended task."""
    for coroutine, _ in reversed(list(_coroutines(task))):
        # The exception that a coroutine is handling is the last of its referents.
        if issubclass(type(last := gc.get_referents(coroutine)[-1]), BaseException):
            return cast("BaseException", last)
    return None


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def shielded(future: Future[Any]) -> list[Future[Any]]:
    """Return the inner future if `future` is the result of `asyncio.shield`, or else nothing."""
    return _enclosed(_callbacks(future), "shield.<locals>._outer_done_callback", "inner")


def awaited_futures(future: Future[Any]) -> list[Future[Any]] | None:
    """Return the futures that a task, `gather` or `shield` awaits, or None for another future."""
    if not is_task(future):
        return getattr(future, "_children", None) or shielded(future) or None
    for frame in frames(future)[-2:]:
        module, function = _module(frame), frame.f_code.co_name
        if module == _GROUPS:
            return list(getattr(variables(frame).get("self"), "_tasks", ()))
        if (module, function) == (_TASKS, "_wait"):
            return list(variables(frame).get("fs", ()))
        if (module, function) == (_TASKS, "_wait_for_one"):
            return [each for state in _as_completed(future) for each in state.get("todo", ())]
        if module == _TASKS and asyncio.isfuture(inner := variables(frame).get("fut")):
            return [inner]  # `wait_for`
    return list(filter(None, [waiter(future)]))


def awaiters(future: Future[Any], last: Task[Any] | None = None) -> list[Task[Any]]:
    """Return the tasks that await a future, also indirectly, but not those that await `last`.

    This is the inverse of `awaited_futures`. The nearest task is first.
    """
    found, seen = [future], {future}
    for each in found:
        for callback in () if each is last else _callbacks(each):
            new = [woken for woken in _woken_by(callback) if woken not in seen]
            seen.update(new)
            found += new
    return [each for each in found[1:] if is_task(each)]


def _woken_by(callback: object) -> list[Future[Any]]:
    """Return the futures or the task that one of asyncio's done callbacks completes or wakes."""
    owner = getattr(callback, "__self__", None)
    if is_task(owner):
        return [owner]
    function: Any = getattr(callback, "func", callback)
    if getattr(function, "__module__", None) not in {_TASKS, _GROUPS}:
        return []
    values = [*getattr(callback, "args", ())]  # `wait_for`
    values += (getattr(owner, name, None) for name in ("_on_completed_fut", "_done"))
    for name in ("outer", "waiter", "done"):  # `gather` and `shield`, `wait`, `as_completed`
        values += _enclosed([callback], function.__qualname__, name)
    values += [each for value in values for each in list(getattr(value, "_getters", ()))]
    return list(filter(asyncio.isfuture, values))


def ends_loop(task: Task[Any]) -> bool:
    """Return whether a task is the one for which `asyncio.run` runs its loop."""
    names = (getattr(each, "__name__", None) for each in _callbacks(task))
    return "_run_until_complete_cb" in names


def _as_completed(task: Task[Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the variables of each `asyncio.as_completed` over which a task iterates."""
    for coroutine, frame in _coroutines(task):
        if _module(frame) == _TASKS and "self" in variables(frame):  # a class since Python 3.13
            attributes = vars(variables(frame)["self"])
            yield {name.lstrip("_"): value for name, value in attributes.items()}
        for each in gc.get_referents(coroutine):
            inner = frame_of(each) if type(each) is GeneratorType else None
            if inner is not None and _module(inner) == _TASKS:
                yield variables(inner)


def continues_by_itself(task: Task[Any]) -> bool:
    """Return whether a task awaits a sleep, a thread, a stream or a call of embedq."""
    modules = list(map(_module, reversed(frames(task)))) or [""]
    if next((each for each in modules if not each.startswith("asyncio.")), "").startswith(
        "embedq."
    ):
        return True
    is_known = modules[0].startswith("asyncio.") and modules[0] not in _SYNCHRONIZATION
    return is_known and awaited_futures(task) == [waiter(task)]


def is_work(task: Task[Any], future: Future[Any]) -> bool:
    """Return whether a future that a task awaits belongs to an executor or a subprocess."""
    calls = _enclosed(_callbacks(future), "_chain_future.<locals>._call_check_cancel", "source")
    if calls:
        call = calls[0]
        if not _has_started(call) and call not in _is_submitted:
            is_to_thread = "asyncio.threads" in map(_module, frames(task))
            _is_submitted[call] = is_to_thread or call in _queued_calls()
        if _has_started(call):  # it can leave the queue during the search
            return not _is_only_waiting(call)
        return _is_submitted[call]
    return any(
        _module(frame) == "asyncio.subprocess"
        or frame.f_code.co_name == "run_sync_in_worker_thread"  # anyio
        for frame in frames(task)
    )


def _has_started(call: ExecutorFuture[Any]) -> bool:
    return call.running() or call.done()


def _queued_calls() -> list[object]:
    """Return the futures that are queued in any `ThreadPoolExecutor` or `ProcessPoolExecutor`."""
    threads = threading.enumerate()
    queues = getattr(imported_module(_EXECUTOR), "_threads_queues", {})
    items = gc.get_referents(*set(map(queues.get, threads)))  # a `SimpleQueue` is not iterable
    items += gc.get_referents(*[each for each in items if type(each) is list])  # up to Python 3.12
    for thread in threads:
        if isinstance(pending := getattr(thread, "pending_work_items", None), dict):
            items += pending.copy().values()
    return [getattr(each, "future", None) for each in items]


def unfinished_calls() -> list[object]:
    """Return the futures of the calls that any executor has queued, or runs in a thread."""
    calls = _queued_calls()  # a call that leaves the queue afterwards is found below
    for innermost in innermost_frames().values():
        for frame in walk(innermost):
            if _module(frame) in _EXECUTORS:
                items = map(variables(frame).get, ("self", "work_item"))
                calls += (getattr(each, "future", None) for each in items)
    return calls


def uses_subprocess_pipe(task: Task[Any]) -> bool:
    """Return whether a task awaits a stream that is connected to a subprocess."""
    for frame in frames(task):
        if _module(frame) == "asyncio.streams":
            pipe: Any = getattr(variables(frame).get("self"), "_transport", None)
            protocol = None
            with suppress(AttributeError, NotImplementedError):  # it can be any transport, or None
                protocol = pipe.get_protocol()
            return type(protocol).__name__.endswith("SubprocessPipeProto")
    return False


def _is_only_waiting(call: ExecutorFuture[Any]) -> bool:
    """Return whether a call waits for a job or a queue, or is a method such as `Event.wait`."""
    for innermost in innermost_frames().values():
        if _module(innermost).startswith(("threading", "embedq.")) and _call_of(innermost) is call:
            stack = list(walk(innermost))
            others = [frame for frame in stack if _module(frame) not in _THREAD_MODULES]
            if not others or "embedq.jobs.handle" in map(_module, others):
                return True
            # A second module can be a library, whose own threads do the work.
            reads_queue = any(frame.f_code.co_qualname == "Queue.get" for frame in stack)
            return reads_queue and len(set(map(_module, others))) == 1
    return False


def duration(task: Task[Any], timer: Timer) -> float | None:
    """Return the argument of the `sleep` or `wait` that has started a task's timer, or None."""
    found = variables(frames(task)[-1])
    for handle, argument in (("h", "delay"), ("timeout_handle", "timeout")):
        if found.get(handle) is timer:
            return found.get(argument)
    return None


def next_timer(task: Task[Any]) -> Timer | None:
    """Return the next sleep or timeout of asyncio that wakes a task."""
    return min(timers(task), key=due, default=None)


def timers(task: Task[Any]) -> list[Timer]:
    """Return the sleeps and timeouts of asyncio that can wake a task."""
    found = [state.get("timeout_handle") for state in _as_completed(task)]
    for coroutine, frame in _coroutines(task):
        if _module(frame) == _TASKS:
            name = "h" if frame.f_code.co_name == "sleep" else "timeout_handle"
            found.append(variables(frame).get(name))
        found += _entered_timeouts(coroutine)
    return [each for each in found if each and hasattr(each, "when") and each.when()]


def _entered_timeouts(coroutine: object) -> Iterator[asyncio.Timeout]:
    # A coroutine in an `async with` block refers to its object, or to a method of that.
    for each in gc.get_referents(coroutine):
        owner = each.__self__ if type(each) is MethodType else each
        if type(owner) is asyncio.Timeout and re.search("active|expiring", repr(owner)):
            yield owner


def cancelling_timeout(task: Task[Any]) -> Timer | None:
    """Return the next timer of `asyncio.timeout` or `asyncio.wait_for` in a task of a job.

    A timeout around the job's function, as in a hook, limits only one run and is omitted.
    """
    found: list[Any] = []
    for coroutine, frame in _coroutines(task):
        if frame.f_code.co_name == "_as_main_task":
            found.clear()
        elif (_module(frame), frame.f_code.co_name) == (_TASKS, "wait_for"):
            found.append(variables(frame).get("timeout_handle"))  # up to Python 3.11
        found += _entered_timeouts(coroutine)
    return min((each for each in found if each and each.when()), key=due, default=None)


def timer_handle(timer: Timer) -> object:
    """Return the loop's handle of a timer. A timeout has a new one after `reschedule`."""
    return getattr(timer, "_timeout_handler", timer)


def stop(timer: Timer) -> Callable[[], None] | None:
    """Stop a timer, and return a function that lets it expire. Return None if it has ended."""
    handle: Any = timer_handle(timer)
    parts = gc.get_referents(handle)  # the handles of uvloop have no attributes
    callbacks = [each for each in parts if type(each) in {FunctionType, MethodType}]
    if handle is None or len(callbacks) != 1 or handle.cancelled():
        return None
    count = callbacks[0].__code__.co_argcount if type(callbacks[0]) is FunctionType else 0
    args = next((each[:count] for each in parts if type(each) is tuple), ())
    handle.cancel()

    def expire() -> None:
        if timer_handle(timer) is handle:  # a timeout can end or be moved
            callbacks[0](*args)

    return expire


def due(timer: Timer) -> float:
    """Return the loop's time at which a timer expires."""
    return timer.when() or math.inf


def is_in_group(task: Task[Any]) -> bool:
    """Return whether a task belongs to an `asyncio.TaskGroup`."""
    return _group(task) is not None


def _group(task: Future[Any]) -> asyncio.TaskGroup | None:
    owners = (getattr(each, "__self__", None) for each in _callbacks(task))
    return next((each for each in owners if isinstance(each, asyncio.TaskGroup)), None)


def group_parent(task: Future[Any]) -> Task[Any] | None:
    """Return the task that has entered the `asyncio.TaskGroup` of another one, or None."""
    return getattr(_group(task), "_parent_task", None)


def failed_group_parent(task: Task[Any]) -> Task[Any] | None:
    """Like `group_parent`, for a group that cancels a task or its awaiter after a failure."""
    for each in (task, *awaiters(task)):
        if getattr(_group(each), "_errors", None):
            return group_parent(each)
    return None


def cancellation_targets(task: Task[Any]) -> list[Future[Any]]:
    """Return the futures to which a suspended task would pass a cancellation."""
    if _GROUPS in map(_module, frames(task)[-1:]):
        return awaited_futures(task) or []
    return list(filter(None, [waiter(task)]))


def fail(future: Future[Any], error: BaseException) -> list[Future[Any]]:
    """Make a future raise an exception. A gather first awaits its children, which are returned."""
    set_exception = partial(type(future).set_exception, future, error)
    if children := getattr(future, "_children", None):
        future.set_result = lambda _: set_exception()  # type: ignore[method-assign]
        return list(children)
    future.cancelled = lambda: True  # type: ignore[method-assign]  # its source sets no result
    set_exception()
    return []


def unretrieved_exception(future: Future[Any]) -> BaseException | None:
    """Return the exception of a finished future. asyncio still logs it if nothing retrieves it."""
    return getattr(future, "_exception", None)


def is_unseen(future: object) -> bool:
    """Return whether a future has ended with an exception that nothing has retrieved."""
    return bool(getattr(future, "_log_traceback", False))


def executor_call() -> ExecutorFuture[Any] | None:
    """Return the future of the call that this thread runs for a `ThreadPoolExecutor`, or None."""
    return _call_of(inspect.currentframe())


def _call_of(innermost: FrameType | None) -> ExecutorFuture[Any] | None:
    for frame in islice(walk(innermost), 1, None):
        if _module(frame) in _EXECUTORS:
            future = getattr(variables(frame).get("self"), "future", None)
            if isinstance(future, ExecutorFuture):
                return future
    return None


def wrapping_future(call: ExecutorFuture[Any]) -> Future[Any] | None:
    """Return the future that `asyncio.wrap_future` has made of `call`, or None."""
    callbacks = getattr(call, "_done_callbacks", ())
    found = _enclosed(callbacks, "_chain_future.<locals>._call_set_state", "destination")
    return next(filter(asyncio.isfuture, found), None)


def _enclosed(callbacks: Iterable[object], function: str, variable: str) -> list[Any]:
    """Return the values of a variable in the closures of those callbacks that have a name."""
    return [
        cell.cell_contents
        for each in callbacks
        if type(each) is FunctionType and each.__qualname__ == function
        for name, cell in zip(each.__code__.co_freevars, each.__closure__ or (), strict=True)
        if name == variable
    ]
