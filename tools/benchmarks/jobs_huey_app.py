"""The huey application with a task that stores a result."""

from benchmarks.huey_app import huey

__all__ = ["add", "huey"]


def _add(a: int, b: int) -> int:
    return a + b


add = huey.task()(_add)
