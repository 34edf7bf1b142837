"""Lets a worker that imports a module run the calls that the module enqueues as a script."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from embedq.jobs.declaring.job import AnyJob
from embedq.jobs.declaring.naming import name_when_run
from embedq.jobs.declaring.options import JobOptions
from embedq.workers.child.worker_context import is_worker

_log = logging.getLogger("embedq.jobs")

#: Declares a job with the options of an alias, and the names of the jobs that it may refer to.
Declare = Callable[[AnyJob, JobOptions, list[str]], object]


@dataclass(eq=False, repr=False)
class ScriptAliases:
    """Declares jobs again under the names that they have in a script. See `naming`.

    An alias that needs its own queue and consumer is declared only once that queue exists. The
    caller holds the lock of `Declarations`.
    """

    _jobs: Mapping[str, AnyJob]
    _targets: dict[str, list[str]] = field(default_factory=dict)
    #: The aliases that are not declared yet.
    pending: dict[str, tuple[AnyJob, JobOptions]] = field(default_factory=dict)

    def offer(self, job: AnyJob, options: JobOptions, declare: Declare) -> None:
        """Record the alias of a job with a default name, if it has one."""
        name = name_when_run(job.function)
        if not name:
            return
        targets = self._targets.setdefault(name, [])
        if job.name not in targets:
            targets.append(job.name)
        if targets[0] == job.name:
            self.pending[name] = job, {**options, "name": name}
            # A worker process must find the consumer that its application has started.
            if "queue" in options or name in self._jobs or is_worker():
                self._declare_pending(name, declare)

    def names_of(self, job: str) -> list[str]:
        """Return the names that a job has in a script."""
        return [name for name, targets in self._targets.copy().items() if targets == [job]]

    def declare_for(self, queues: Iterable[str], declare: Declare) -> None:
        """Declare the aliases whose queues exist."""
        for name in self.pending.keys() & queues:
            if self._declare_pending(name, declare):
                _log.warning(
                    "job %r also runs the calls that its module enqueues as a script, named %r. "
                    "Each name has its own queue, limits and unique keys; to use one name, pass "
                    "name= or run the script with `python -m`",
                    self._targets[name][0],
                    name,
                )

    def _declare_pending(self, name: str, declare: Declare) -> bool:
        job, options = self.pending.pop(name)
        is_free = name not in self._jobs or bool(self._jobs[name].alias_of)
        if is_free:
            declare(job, options, self._targets[name])
        return is_free
