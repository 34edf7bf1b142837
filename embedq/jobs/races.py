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
    if not loops or _ends_early(loop := loops[-1], tasks := _waited_tasks(loop)):
        return False
    return tasks is not None if function == "wait" else _awaits_item(loop)


def _ends_early(node: ast.AST, tasks: str | None, *, is_inner_loop: bool = False) -> bool:
    """Return whether a part of a loop can leave it, or cancel a task, while `tasks` remain."""
    for child in ast.iter_child_nodes(node):
        match child:
            case ast.If(test, orelse=[]) if ast.unparse(test) == f"not {tasks}":
                continue
            case ast.Break() if is_inner_loop:
                continue
            case ast.Break() | ast.Return() | ast.Raise(ast.expr()) | ast.Attribute(attr="cancel"):
                return True
            case _:
                is_inner = is_inner_loop or isinstance(child, _LOOPS)
                if _ends_early(child, tasks, is_inner_loop=is_inner):
                    return True
    return False


def _awaits_item(loop: ast.AST) -> bool:
    """Return whether a loop awaits each item of `as_completed` or of a variable."""
    clause: Any = loop.generators[-1] if isinstance(loop, _COMPREHENSIONS) else loop
    if isinstance(clause, ast.While):
        return False
    if not (isinstance(clause.iter, ast.Name) or _is_call(clause.iter, "as_completed")):
        return False
    if isinstance(clause, ast.AsyncFor) or getattr(clause, "is_async", False):
        return True
    awaited = [node.value for node in ast.walk(loop) if isinstance(node, ast.Await)]
    return any(isinstance(each, ast.Name) and each.id in _names(clause.target) for each in awaited)


def _waited_tasks(loop: ast.AST) -> str | None:
    """Return the variable that a loop passes to `wait`, if it waits again for the pending ones."""
    condition = loop.test if isinstance(loop, ast.While) else ast.Constant(value=True)
    if any(isinstance(node, ast.And) for node in ast.walk(condition)):
        return None
    for node in ast.walk(loop):
        match node:
            case ast.Assign([target], ast.Await(ast.Call(args=[ast.Name(tasks), *_]) as call)):
                repeated = _names(target if isinstance(condition, ast.Constant) else condition)
                if _is_call(call, "wait") and tasks in repeated:
                    return tasks
            case _:
                pass
    return None


def _is_call(node: ast.AST, function: str) -> bool:
    return isinstance(node, ast.Call) and ast.unparse(node.func).split(".")[-1] == function


def _names(node: ast.AST) -> set[str]:
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}
