"""Detect a job that selects the first of several waits with asyncio.

The other waits are not open while the job is suspended, so the selection would be wrong. A loop
that collects every wait is correct, but behaves like a selection until the job has been resumed.
Only the source code distinguishes the two.
"""

from __future__ import annotations

import ast
import asyncio
import linecache
from collections.abc import Iterator
from functools import lru_cache
from types import FrameType
from typing import Any, Final

_COMPREHENSIONS: Final = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_LOOPS: Final = (ast.While, ast.For, ast.AsyncFor, *_COMPREHENSIONS)


def racing_function(main: asyncio.Task[Any] | None, *, is_gather: bool) -> str | None:
    """Return the asyncio function that selects among the current task and others, if any.

    `main` is the task of the job.
    """
    current = asyncio.current_task()
    for task in () if current is main else asyncio.all_tasks():
        caller = None
        for frame in _awaiting_frames(task):
            function = None
            if frame.f_code is asyncio.wait.__code__:
                tasks, return_when = frame.f_locals["fs"], frame.f_locals["return_when"]
                is_race = return_when == asyncio.FIRST_COMPLETED and len(tasks) > 1
                if is_race and (task is main or current in tasks):
                    function = "wait"
            # Gathers run one after another, so `as_completed` cannot miss an earlier result.
            elif frame.f_code.co_name == "_wait_for_one" and task is main and not is_gather:
                function = "as_completed"
            elif frame.f_globals is not vars(asyncio.tasks):
                caller = frame
            if function and not (caller and _is_collecting(caller, function)):
                return f"asyncio.{function}"
    return None


def _awaiting_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    coroutine: object = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = getattr(coroutine, "cr_await", None)


def _is_collecting(caller: FrameType, function: str) -> bool:
    linecache.lazycache(caller.f_code.co_filename, caller.f_globals)  # a module in a zip file
    return _is_collecting_at(caller.f_code.co_filename, caller.f_lineno, function)


@lru_cache(maxsize=256)
def _is_collecting_at(filename: str, line: int, function: str) -> bool:
    """Return whether the innermost loop around a line ends only after all of its tasks."""
    try:
        tree = ast.parse("".join(linecache.getlines(filename)))
    except SyntaxError:
        return False
    loops = [
        node
        for node in ast.walk(tree)
        if isinstance(node, _LOOPS) and node.lineno <= line <= (node.end_lineno or 0)
    ]
    # A comprehension in the line can be an argument of the call.
    loops = [loop for loop in loops if not isinstance(loop, _COMPREHENSIONS) or _awaits_item(loop)]
    if not loops or any(map(_ends_early, ast.walk(loops[-1]))):
        return False
    return _waits_for_the_rest(loops[-1]) if function == "wait" else _awaits_item(loops[-1])


def _ends_early(node: ast.AST) -> bool:
    is_cancel = isinstance(node, ast.Attribute) and node.attr == "cancel"
    return is_cancel or isinstance(node, ast.Break | ast.Return)


def _awaits_item(loop: ast.AST) -> bool:
    """Return whether a loop has the form `for each in ...: await each`, or is an `async for`."""
    clause: Any = loop.generators[-1] if isinstance(loop, _COMPREHENSIONS) else loop
    if isinstance(clause, ast.While):
        return False
    if isinstance(clause, ast.AsyncFor) or getattr(clause, "is_async", False):
        return True
    awaited = [node.value for node in ast.walk(loop) if isinstance(node, ast.Await)]
    return any(isinstance(each, ast.Name) and each.id in _names(clause.target) for each in awaited)


def _waits_for_the_rest(loop: ast.AST) -> bool:
    """Return whether a loop runs while the tasks of its `wait` remain, or keeps the pending."""
    for node in ast.walk(loop):
        match node:
            case ast.Assign(targets, ast.Await(ast.Call(function, [ast.Name(tasks), *_]))):
                condition = loop.test if isinstance(loop, ast.While) else targets[0]
                if ast.unparse(function).endswith("wait") and tasks in _names(condition):
                    return True
            case _:
                pass
    return False


def _names(node: ast.AST) -> set[str]:
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}
