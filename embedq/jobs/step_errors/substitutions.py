"""How the errors that one run of a job has replayed differ from the original ones.

An `except` clause can create the class that it names, as `client.exceptions.NoSuchKey` of botocore
does. The replayed error is not an instance of that class, so the run may be in another branch. It
must end before it has an effect. The next run finds the class.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final

from embedq.broker.settlement.delivery import Delivery
from embedq.errors import UsageError

_log = logging.getLogger("embedq.jobs")

#: Marks a substitute for a class that may have been renamed.
UNDEFINED: Final = "_embedq_undefined"
#: The runs in one attempt that can end because they have created a class.
RUNS_MAX: Final = 10


class Substitutions:
    """The classes and parts that the replayed errors of one run lack."""

    def __init__(self) -> None:
        #: Steps and problems. They are logged later, because a log handler can be what adds one.
        self.warnings: set[tuple[str, str]] = set()
        #: The step and the path of a placeholder on which the job can have based a branch.
        self.placeholder: tuple[str, str] | None = None
        #: By class name: the step, and whether a class has been created with that name since.
        self.watched: dict[str, tuple[str, Callable[[], bool]]] = {}
        #: Set if the job must run again. It fails the job after `RUNS_MAX` runs.
        self.error: UsageError | None = None

    def check_classes(self) -> UsageError | None:
        """Set and return `error`."""
        for name, (step, is_created) in self.watched.copy().items():
            if self.error is None and is_created():
                self.error = UsageError(
                    f"the error of step {step!r} cannot be replayed, because every run creates "
                    f"another class {name} after the step has raised it",
                    hint="create the class before the job calls the step, for example by reading "
                    "client.exceptions of a botocore client; then redrive the job",
                )
        return self.error

    def log_warnings(self, delivery: Delivery[Any]) -> None:
        """Log and remove the warnings."""
        while self.warnings:
            step, problem = self.warnings.pop()
            _log.warning(
                "job %s has replayed the error of step %r: %s", delivery.id, step, problem
            )
