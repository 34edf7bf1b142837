"""The embedq equivalents of names from Celery, huey and RQ. Only an error loads this module."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

_ATTEMPTS: Final = "max_attempts includes the first attempt"
_CURRENT_JOB: Final = (
    "inside the job, `embedq.current_job()` has the id and the attempt number, and "
    "`raise embedq.Retry(delay=60)` requests a retry"
)
_ENQUEUE: Final = "use `job.enqueue(*args, **kwargs)`"
_DELAYED: Final = "use `job.using(delay=60).enqueue(*args, **kwargs)`"
_ENQUEUE_MANY: Final = "use `broker.jobs.enqueue_many(job.call(item) for item in items)`"
_GET_JOB: Final = "use `broker.get_job(job_id)`"
_WORKFLOW: Final = (
    "write the sequence as one job, and run each part in it with "
    '`embedq.gather("part", [job.call(*args)])`'
)
_PATH: Final = 'one SQLite file stores the jobs and their results: `Broker("jobs.db")`'
_IMPORT: Final = "import the modules that declare jobs before you call `broker.run()`"
_ON_FAILURE: Final = "put `@job.on_failure` above a function that takes the JobStatus"
_PER_CALL: Final = "this is an option of each call: "
_PER_JOB: Final = "this is an option of the declaration: "

#: Hints by the call or class that was used, and then by names separated by spaces. A call has
#: options, and a key that ends with a dot has attributes. The tests run all code in backticks.
EQUIVALENTS: Final[dict[str, dict[str, str]]] = {
    "broker.job": {
        "max_attempts max_retries retries retry_kwargs": (
            f"use `@broker.job(retry=RetryPolicy(max_attempts=4))`; {_ATTEMPTS}"
        ),
        "retry_delay default_retry_delay": (
            "for a fixed delay, use "
            '`@broker.job(retry=RetryPolicy(base=60, factor=1, jitter="none"))`'
        ),
        "retry_backoff retry_backoff_max retry_jitter": (
            "retries back off exponentially by default; to change the delays, use "
            '`@broker.job(retry=RetryPolicy(base=1, factor=2, cap=600, jitter="full"))`'
        ),
        "autoretry_for retry_on": (
            "all exceptions are retried by default; to retry only some, use "
            "`@broker.job(retry=RetryPolicy(retry_on=(OSError,)))`"
        ),
        "dont_autoretry_for give_up_on": (
            "use `@broker.job(retry=RetryPolicy(give_up_on=(ValueError,)))`"
        ),
        "retry_policy": "use `@broker.job(retry=RetryPolicy(max_attempts=4))`",
        "bind context": f"remove the option and its parameter; {_CURRENT_JOB}",
        "time_limit soft_time_limit job_timeout": "use `@broker.job(timeout=60)`",
        "rate_limit": 'use `@broker.job(rate="10/s")`, which limits all processes together',
        "ignore_result": "use `@broker.job(store_result=False)`",
        "result_expires": 'use `@broker.job(result_ttl="1h")`',
        "acks_late reject_on_worker_lost": (
            "remove the option; a job is always acknowledged after it has run"
        ),
        "countdown delay": f"{_PER_CALL}`job.using(delay=60).enqueue(*args)`",
        "eta at": f"{_PER_CALL}`job.using(at=when).enqueue(*args)`",
        "expires ttl": f"{_PER_CALL}`job.using(ttl=60).enqueue(*args)`",
        "ordering_key": f'{_PER_CALL}`job.using(ordering_key="account-7").enqueue(*args)`',
        "debounce max_delay unique_key": (
            f'{_PER_CALL}`job.using(unique_key="doc-7", debounce="5s").enqueue(*args)`'
        ),
        "on_failure": _ON_FAILURE,
    },
    "consumer": {
        "max_attempts max_retries retries": (
            f"use `@queue.consumer(retry=RetryPolicy(max_attempts=4))`; {_ATTEMPTS}"
        ),
    },
    "job.using": {
        "countdown": "use `job.using(delay=60)`",
        "eta": "use `job.using(at=when)` with a timezone-aware datetime",
        "expires": "use `job.using(ttl=60)`",
        "max_retries retries": f"use `job.using(max_attempts=4)`; {_ATTEMPTS}",
        "retry retry_delay": (
            "use `job.using(max_attempts=4)` for the limit; the delays belong to the declaration: "
            "`@broker.job(retry=RetryPolicy(base=60))`"
        ),
        "time_limit soft_time_limit job_timeout": "use `job.using(timeout=60)`",
        "result_ttl": f'{_PER_JOB}`@broker.job(result_ttl="1h")`',
        "ignore_result": f"{_PER_JOB}`@broker.job(store_result=False)`",
        "job_logs": f'{_PER_JOB}`@broker.job(job_logs="info")`',
        "on_failure link_error": _ON_FAILURE,
        "routing_key": 'use `job.using(queue="mail")`',
        "args kwargs": "pass the arguments to enqueue: `job.using(delay=60).enqueue(*args)`",
        "task_id job_id": (
            'embedq assigns the id; to prevent duplicates, use `job.using(unique_key="order-7")`'
        ),
        "at_front": "use `job.using(priority=9)`",
        "meta": 'use `job.using(headers={"tenant": "acme"})`',
        "link depends_on": _WORKFLOW,
    },
    "RetryPolicy": {
        "max max_retries retries": f"use `RetryPolicy(max_attempts=4)`; {_ATTEMPTS}",
        "interval countdown delay retry_delay default_retry_delay": (
            'for a fixed delay, use `RetryPolicy(base=60, factor=1, jitter="none")`'
        ),
        "interval_start": "use `RetryPolicy(base=60)`",
        "interval_max retry_backoff_max": "use `RetryPolicy(cap=600)`",
        "backoff retry_backoff": "use `RetryPolicy(base=1, factor=2)`",
        "retry_jitter": 'use `RetryPolicy(jitter="full")` or `RetryPolicy(jitter="none")`',
        "autoretry_for": "use `RetryPolicy(retry_on=(OSError,))`",
        "dont_autoretry_for": "use `RetryPolicy(give_up_on=(ValueError,))`",
    },
    "Broker": {
        "broker broker_url backend result_backend connection url filename": _PATH,
        "eager immediate task_always_eager is_async": (
            "in a test, `embedq.testing.Sandbox(eager=True)` runs each job when it is enqueued; "
            "`job(*args)` calls the function directly"
        ),
        "fsync": 'use `Broker("jobs.db", durability="full")`, which is the default',
        "results": f"{_PER_JOB}`@broker.job(store_result=False)`",
        "default_timeout": f"{_PER_JOB}`@broker.job(timeout=60)`",
        "include": _IMPORT,
    },
    "Broker.": {
        "task": "use `@broker.job`",
        "consumer": 'use `@broker.queue("orders").consumer`',
        "periodic_task add_periodic_task": (
            'put `@broker.schedule("0 3 * * *")` or `@broker.schedule(every="5m")` '
            "above `@broker.job`"
        ),
        "enqueue enqueue_call": f"declare the function with `@broker.job`, then {_ENQUEUE}",
        "send_task": 'use `broker.jobs.named("module.function").enqueue(*args, **kwargs)`',
        "enqueue_in": _DELAYED,
        "enqueue_at": "use `job.using(at=when).enqueue(*args, **kwargs)`",
        "enqueue_many": _ENQUEUE_MANY,
        "AsyncResult fetch_job": _GET_JOB,
        "worker_main create_consumer": "use `broker.run()`",
        "on_startup": "use `@broker.on_worker_start`",
        "on_shutdown": "use `@broker.on_worker_stop`",
        "autodiscover_tasks": _IMPORT,
        "config_from_object conf": (
            'pass settings to the constructor, as in `Broker("jobs.db", grace="1m")`, '
            "and read them from `broker.settings`"
        ),
    },
    "Job.": {
        "delay": _ENQUEUE,
        "apply_async": f"{_ENQUEUE}, or with options `job.using(delay=60).enqueue(*args)`",
        "schedule": (
            f'{_DELAYED}; for a periodic job, put `@broker.schedule(every="5m")` '
            "above `@broker.job`"
        ),
        "delay_on_commit": (
            "set up an outbox with `broker.outbox(database).create_table()`, then use "
            "`job.using(transaction=connection).enqueue(*args)`"
        ),
        "s si signature": (
            "use `job.call(*args, **kwargs)`, and pass the calls to "
            '`broker.jobs.enqueue_many(calls)` or, inside a job, to `embedq.gather("all", calls)`'
        ),
        "map starmap": _ENQUEUE_MANY,
        "apply call_local": "call the job directly: `job(*args, **kwargs)`",
        "request": _CURRENT_JOB,
        "update_state": "inside the job, use `embedq.current_job().progress(3, 10)`",
        "AsyncResult": _GET_JOB,
    },
    "JobHandle.": {
        "get wait": "use `handle.result(timeout=60)`",
        "return_value latest_result": (
            "use `handle.result(timeout=60)`, or `handle.status().result`, which does not wait"
        ),
        "ready": "use `handle.status().finished`",
        "successful is_finished": 'use `handle.status().state == "succeeded"`',
        "failed is_failed": 'use `handle.status().state == "failed"`',
        "state get_status": "use `handle.status().state`",
        "revoke": (
            "use `handle.cancel()`, or `handle.cancel(force=True)` for a running job, which stops "
            "if it has `@broker.job(interruptible=True)`"
        ),
        "is_revoked": 'use `handle.status().state == "cancelled"`',
        "requeue": "use `broker.jobs.redrive([handle.id])`",
        "traceback exc_info": "use `handle.status().error`, which includes the traceback",
        "task_id": "use `handle.id`",
    },
}

#: From this length, a name may contain two typing errors instead of one.
_LONG_NAME: Final = 12


def hints(scope: str) -> dict[str, str]:
    """Return the hint for each name of a scope in `EQUIVALENTS`."""
    rows = EQUIVALENTS.get(scope, {})
    return {name: hint for names, hint in rows.items() for name in names.split()}


def attribute_hint(class_name: str, name: str) -> str:
    """Return the hint for a name in `unknown_names.FOREIGN_ATTRIBUTES`."""
    return hints(f"{class_name}.")[name]


def option_hint(call: str, name: str, known: Collection[str]) -> str:
    """Return the hint for an unknown option: its equivalent, its correct spelling, or a list."""
    foreign = hints(call)
    meant = misspelled(name, [*known, *foreign])
    if meant is None:
        return f"valid options: {', '.join(known)}"
    return foreign.get(meant) or f"did you mean {meant}=?"


def keyword_hint(names: Iterable[str], options: Collection[str]) -> str | None:
    """Return the hint for unknown keywords of `enqueue`, if one is an option of `Job.using`."""
    known = hints("job.using") | {name: f"use job.using({name}=...).enqueue()" for name in options}
    del known["transaction"]  # its error has a hint already
    found = (known[name] for name in names if name in known)
    return next((f"enqueue() takes only the function's arguments; {each}" for each in found), None)


def misspelled(name: str, candidates: Iterable[str]) -> str | None:
    """Return the candidate of which `name` is a misspelling, if any.

    Similarity is not enough: `max_attempts` resembles `max_age`, which means something else.
    """
    typed = _letters(name)
    allowed = 1 if len(typed) < _LONG_NAME else 2
    distances = {
        each: _distance(typed, letters)
        for each in candidates
        if (letters := _letters(each))[0] == typed[:1]
        and abs(len(letters) - len(typed)) <= allowed
    }
    best = min(distances, key=distances.__getitem__, default=None)
    return best if best is not None and distances[best] <= allowed else None


def _letters(name: str) -> str:
    return name.lower().replace("_", "")


def _distance(a: str, b: str) -> int:
    """Count the insertions, deletions, replacements and swaps that turn `a` into `b`."""
    rows = [list(range(len(b) + 1))]
    for i in range(len(a)):
        row = [i + 1]
        for j in range(len(b)):
            cost = min(row[j] + 1, rows[i][j + 1] + 1, rows[i][j] + (a[i] != b[j]))
            if i and j and a[i] == b[j - 1] and a[i - 1] == b[j]:
                cost = min(cost, rows[i - 1][j - 1] + 1)
            row.append(cost)
        rows.append(row)
    return rows[-1][-1]
