"""The keys of the JSON object in `job_state.attempts`. They are part of the storage format.

The prefixes are control characters, which the name of a step or wait cannot contain. A key
without a prefix is such a name. `docs/internals/storage.md` describes the values.
"""

from typing import Final

#: A run preserves the keys with this prefix, including those that its release does not know.
NOTE_PREFIX: Final = "\x1c"
WARNING_PREFIX: Final = "\x1d"
_SUSPENSION_PREFIX: Final = "\x1e"
DECODED_PREFIX: Final = "\x1f"
_START_PREFIX: Final = f"{NOTE_PREFIX}started "
#: The start of the key for an id that an imported job had in another database.
FORMER_ID_PREFIX: Final = f"{NOTE_PREFIX}was "
#: The key which records that a run's timers have expired in another order than in a replay.
REORDERED_TIMERS: Final = f"{NOTE_PREFIX}reordered"
#: The start of the warning of a job that cannot get a Spark session. The error follows.
NO_SESSION: Final = "the job has no Spark session: "


def timers(name: str, number: int) -> str:
    """Return the key for the number of timers that expired before an outcome."""
    return f"{NOTE_PREFIX}{number} {name}"


def patch(name: str) -> str:
    """Return the key for the answer of `patched`."""
    return f"{NOTE_PREFIX}patched {name}"


def accepted(problem: str) -> str:
    """Return the key which records that an operator has accepted a problem with the order."""
    return f"{NOTE_PREFIX}accepted {problem}"


def start_marker(seq: int) -> str:
    """Return the key for the id of the run that has started a job with `at_most_once`."""
    return f"{_START_PREFIX}{seq}"


def warning(text: str) -> str:
    """Return the key for a warning that the job's status shows."""
    return WARNING_PREFIX + text


def suspension(seq: int) -> str:
    """Return the key for the attempt in which a suspended job resumes."""
    return f"{_SUSPENSION_PREFIX}{seq}"


def has_seq(key: str) -> bool:
    """Return whether a key contains a seq, which is valid only in its own database."""
    return key.startswith((_START_PREFIX, _SUSPENSION_PREFIX))


def decoded(signal: str) -> str:
    """Return the key for the attempt that has accepted the value of a signal."""
    return DECODED_PREFIX + signal
