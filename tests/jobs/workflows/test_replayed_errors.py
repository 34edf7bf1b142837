"""A replayed error equals the original, unless it is refused or has a reported placeholder."""

import contextlib
import json
import random

import pytest

from embedq import Broker, JobFailed, RetryPolicy, asleep, astep, sleep, step
from embedq.jobs.step_errors.omitted import Reader
from embedq.jobs.step_errors.substitutions import Substitutions
from embedq.testing import Sandbox
from tests.jobs.workflows.error_shapes import (
    KINDS,
    MIB,
    OPERATIONS,
    Refused,
    Shapes,
    again,
    paths,
    read,
    refuse,
)

WHOLE = KINDS[:2]
FORMATTING = {"str", "repr", "format"}
#: Logging needs the first ones, and Python does not pass the last two to a placeholder.
NOT_REFUSED = {*FORMATTING, "class", "isinstance", "json", "search"}


def fail(error):
    raise error


def without_note(path):
    """Return whether a path avoids the notes of the error, to which a replay adds one."""
    return path[:1] != ("__notes__",)


def sample(error, seed, count):
    reads = [(path, operation) for path in paths(error) for operation in OPERATIONS]
    return random.Random(seed).sample(reads, min(count, len(reads)))


@pytest.mark.parametrize(
    ("kind", "seeds"),
    [
        ("small", 15),
        ("unsupported", 15),
        *(pytest.param(kind, 300, marks=pytest.mark.slow) for kind in ("small", "unsupported")),
        *(pytest.param(kind, 30, marks=pytest.mark.slow) for kind in ("large", "oversized")),
    ],
)
def test_every_read_is_equal_or_refused(kind, seeds):
    equal = refused = 0
    for seed in range(seeds):
        error = Shapes(seed, kind).error()
        reader = Reader(refuse, substitutions=Substitutions())
        replayed = again(again(error) if seed % 3 == 0 else error, reader)
        warnings = reader.substitutions.warnings
        at_start = warnings.copy()
        for path, operation in sample(error, seed, 100):
            warnings &= at_start
            try:
                is_equal = read(replayed, path, operation) == read(error, path, operation)
            except Refused:
                assert kind not in WHOLE, (seed, path, operation)
                assert operation not in FORMATTING or len(path) > 1, (seed, path, operation)
                refused += 1
            else:
                is_reported = kind not in WHOLE and operation in NOT_REFUSED and warnings
                assert is_equal or is_reported, (seed, path, operation)
                equal += is_equal
    assert equal > refused
    assert refused or kind in WHOLE


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_resumed_job_reads_the_same_or_becomes_a_dead_letter(sandbox_storage, path, kind):
    app, seen, fallbacks = Broker(path, redact=["x{5}", "make"]), {}, []

    @app.job
    def job(seed: int):
        reads = [
            (path, operation)
            for path, operation in sample(
                Shapes(seed, kind).error(), seed, 12 if kind in WHOLE else 24
            )
            if without_note(path) and (kind in WHOLE or operation not in NOT_REFUSED)
        ]
        call = step.using(retry=RetryPolicy(max_attempts=1)) if seed % 2 else step
        try:
            call("call", lambda: fail(Shapes(seed, kind).error()))
        except Exception as error:  # noqa: BLE001
            with contextlib.suppress(BaseException):
                seen.setdefault(seed, []).append(json.dumps([read(error, *x) for x in reads]))
        sleep("pause", 1)
        step("finish", fallbacks.append, seed)

    with Sandbox() as box:
        handles = [job.enqueue(seed) for seed in range(12)]
        box.advance("1h")
        statuses = [handle.status() for handle in handles]
    for seed, status in enumerate(statuses):
        if status.state == "succeeded":
            first, second = seen[seed]
            assert [first == second, seed in fallbacks] == [True, True], seed
        else:
            assert (status.state, len(seen[seed]), seed in fallbacks) == ("failed", 1, False)
            assert "step 'call' cannot be replayed" in status.error.message
    states = {status.state for status in statuses}
    assert states == ({"succeeded"} if kind in WHOLE else {"succeeded", "failed"})


@pytest.mark.parametrize("size", [10, MIB - 100, 2 * MIB])
def test_async_job_that_raises_the_replayed_error_fails_with_it_redacted(path, size, caplog):
    app = Broker(path, redact=[r"sk_\w+"])

    @app.job
    async def job():
        try:
            error = ValueError("sk_secret " + "x" * size)
            await astep.using(retry=RetryPolicy(max_attempts=1))("call", fail, error)
        except ValueError:
            await asleep("pause", 1)
            raise

    with Sandbox():
        handle = job.enqueue()
        with pytest.raises(JobFailed) as failed:
            handle.result()
        status = handle.status()
    assert (status.error.type, status.error.message[:12]) == ("ValueError", "[hidden] xxx")
    assert "step 'call'" in caplog.text
    assert "sk_secret" not in f"{status} {failed.value} {caplog.text}"
