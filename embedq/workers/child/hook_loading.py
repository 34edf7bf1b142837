"""Register the application's hooks in a worker process.

Hooks cannot be sent to another process. If importing the handlers was not enough, the worker
repeats the import or factory call that registered them. That code can have other side effects, so
the application must allow it, with `init_app` or `import_in_workers`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from typing import Final

from embedq.errors import UsageError
from embedq.platform.signals import alarm
from embedq.workers.child.main_module import MainModule
from embedq.workers.child.origin import Origin
from embedq.workers.child.worker_context import EXIT_UNGUARDED
from embedq.workers.hooks.hooks import PROPAGATE, HookReference, Hooks

#: Limits an import that the application has not finished either, because it may never end.
IMPORT_TIMEOUT_S: Final = 30.0
_NO_ORIGIN: Final = (
    "it was not registered by an import or by an application factory that a worker can call. "
    "Register it, or create the application, at the top level of a module and not below "
    '`if __name__ == "__main__"`, or use `embedq run "module:create_app()"`'
)


def load_hooks(
    hooks: Hooks, expected: Sequence[HookReference], main: MainModule | None = None
) -> None:
    """Make `hooks` match the application's, whose `__main__.py` is `main`.

    Raises:
        UsageError: A hook is missing, so the worker must not run handlers.
    """
    expected = [each for each in expected if not each.is_nested]
    attempted: list[Origin] = []
    reasons: dict[str, str] = {}
    for reference in expected:
        origin = reference.origin
        if origin is None or origin in attempted:
            continue
        if reference.kind == PROPAGATE:
            reasons.setdefault(
                str(origin),
                f"{origin} registers it, and workers do not run that code. Call propagate() in "
                "the module that creates the broker",
            )
        elif not reference.may_load:
            reasons[str(origin)] = (
                f"{origin} registers it, and workers do not run that code. Register the hook "
                "with import_in_workers=True, or in the module of the handlers. For a Flask "
                "application context, use embedq.contrib.flask.init_app"
            )
        elif _needs_origin(reference, hooks, expected):
            attempted.append(origin)
            reasons[str(origin)] = _load(origin, hooks, may_block=reference.is_importing)
    if main is not None and any(x.may_load and not x.origin for x in _missing(hooks, expected)):
        main.load(required=False)
    _sort(hooks, expected)
    if missing := _missing(hooks, expected):
        first, *others = missing
        also = f" (and {', '.join(each.label for each in others)})" if others else ""
        raise UsageError(
            f"a worker process needs the application's hook {first.label}{also}",
            hint=reasons.get(str(first.origin), _NO_ORIGIN),
        )


def _needs_origin(
    reference: HookReference, hooks: Hooks, expected: Sequence[HookReference]
) -> bool:
    """Return whether the hook is missing, or belongs to an application created elsewhere."""
    origins = [each.origin for each in hooks.references() if each.label == reference.label]
    wanted = sum(each.label == reference.label for each in expected)
    return len(origins) < wanted or not (None in origins or reference.origin in origins)


class ImportTimeout(BaseException):
    """Interrupts an import. A loop that catches Exception does not suppress it."""


def _time_out(*_: object) -> None:
    raise ImportTimeout(f"the import did not end within {IMPORT_TIMEOUT_S:g} seconds")


def try_load(origin: Origin, hooks: Hooks, *, may_block: bool) -> BaseException | None:
    """Load an origin. If that fails, remove its hooks and return the error."""
    before = hooks.registrations
    try:
        with alarm(IMPORT_TIMEOUT_S, _time_out) if may_block else nullcontext():
            origin.load()
    except (Exception, SystemExit, ImportTimeout) as error:  # noqa: BLE001 - reported to the application
        # The hooks of a module that was partly executed may refer to undefined names.
        added = (each for each in hooks.registrations if each not in before)
        hooks.set_registrations([*before, *(h for h in added if h.reference.origin != origin)])
        return error
    return None


def _load(origin: Origin, hooks: Hooks, *, may_block: bool) -> str:
    """Load an origin, and return the reason to report if its hooks are still missing."""
    if (error := try_load(origin, hooks, may_block=may_block)) is not None:
        if isinstance(error, SystemExit) and error.code == EXIT_UNGUARDED:
            return (
                f"{origin} registers it but also uses the broker, for example to put or enqueue, "
                "and every worker would repeat that. Move the hook or that call to another module"
            )
        return (
            f"{origin} registers it but fails in a worker with {type(error).__name__}: {error}. "
            "Fix the error, or register the hook in the module of the handlers"
        )
    return (
        f"{origin} does not register it in a worker. Register it unconditionally, or in the "
        "module of the handlers"
    )


def _numbered(references: Iterable[HookReference]) -> list[tuple[str, int]]:
    """Return a key for each hook. Several hooks, such as lambdas, can have the same label."""
    seen: Counter[str] = Counter()
    keys = []
    for each in references:
        seen[each.label] += 1
        keys.append((each.label, seen[each.label]))
    return keys


def _missing(hooks: Hooks, expected: Sequence[HookReference]) -> list[HookReference]:
    references = hooks.references()
    present = set(_numbered(references))
    # The application can have a function twice, or under another name, as after it has imported
    # its main script as a module.
    defined = {(each.kind, each.definition) for each in references if each.definition}
    return [
        each
        for key, each in zip(_numbered(expected), expected, strict=True)
        if key not in present and (each.kind, each.definition) not in defined
    ]


def _sort(hooks: Hooks, expected: Sequence[HookReference]) -> None:
    """Restore the application's order. A hook that only the worker has keeps its position."""
    present = dict(zip(_numbered(hooks.references()), hooks.registrations, strict=True))
    shared = [key for key in _numbered(expected) if key in present]
    ordered = iter(shared)
    hooks.set_registrations([present[next(ordered) if key in shared else key] for key in present])
