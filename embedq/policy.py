"""Retry policies and persistent queue settings."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from enum import IntEnum
from typing import Final, Literal, Protocol, Self, TypeGuard, cast, get_args

import msgspec

from embedq.clock import parse_duration
from embedq.decisions import Retry, Snooze
from embedq.errors import InvalidOption, StoreCorrupt, invalid_value
from embedq.limits import LIMITS
from embedq.support.serializable import Serializable
from embedq.support.unknown_names import explain_keywords

Duration = str | float | timedelta
Jitter = Literal["full", "equal", "none"]
WhenFull = Literal["block", "reject", "drop_oldest"]
Exceptions = type[Exception] | tuple[type[Exception], ...]

_FACTOR_MAX: Final = 100.0
_LENGTH_MAX: Final = (1 << 48) - 1


class _Default(str):
    """A default value that `is` distinguishes from an equal argument."""

    __slots__ = ()


_DEFAULT_CAP: Final = _Default("10m")


class _DefaultLimit(IntEnum):
    """The value of an omitted `max_attempts`. It keeps its identity in copies and pickles."""

    ATTEMPTS = 5

    def __repr__(self) -> str:
        return repr(self.value)


class Rng(Protocol):
    """A source of jitter, such as `random.Random`."""

    def random(self) -> float:
        """Return a number from 0 up to, not including, 1."""


@dataclass(frozen=True, slots=True, init=False)
class RetryPolicy:
    """When and how often a failed message is retried.

    The backoff is `min(cap, base * factor ** (attempt - 1))`. By default, the four retries wait
    for at most 15 seconds in total. Use `for_duration` to outlast a longer outage.

    Args:
        max_attempts: Total number of attempts, from 1 to 255, or None for unlimited. If it is
            omitted, the queue's limit applies, which is 5 by default.
        base: The backoff after the first failure.
        cap: The longest backoff. The default is 10 minutes, or `base` if that is longer.
        factor: The multiplier for each further failure.
        jitter: "full" waits a random time up to the backoff, "equal" at least half of it, and
            "none" exactly the backoff.
        max_age: Do not retry messages older than this.
        retry_on: If given, retry only these exception types, and groups that contain no others.
        give_up_on: Never retry these exception types, or a group that contains one.

    Raises:
        InvalidOption: An argument is invalid.
    """

    max_attempts: int | None
    base: float
    cap: float
    factor: float
    jitter: Jitter
    max_age: float | None
    retry_on: tuple[type[Exception], ...]
    give_up_on: tuple[type[Exception], ...]

    @explain_keywords
    def __init__(
        self,
        max_attempts: int | None = _DefaultLimit.ATTEMPTS,
        *,
        base: Duration = "1s",
        cap: Duration = _DEFAULT_CAP,
        factor: float = 2.0,
        jitter: Jitter = "full",
        max_age: Duration | None = None,
        retry_on: Exceptions = (),
        give_up_on: Exceptions = (),
    ) -> None:
        if max_attempts is not None:
            _check_int(
                "max_attempts", max_attempts, 1, LIMITS.attempts_max, hint="None means unlimited"
            )
        longest = LIMITS.delay_max_s
        cap_s = _seconds("cap", cap, longest)
        base_s = _seconds("base", base, longest)
        if cap is _DEFAULT_CAP:
            cap_s = max(cap_s, base_s)
        if base_s > cap_s:
            hint = "increase cap, which is the longest backoff, or omit it"
            raise invalid_value("base", base, f"at most cap={cap_s:g} seconds", hint)
        if type(factor) not in (int, float) or not 1 <= factor <= _FACTOR_MAX:
            raise invalid_value("factor", factor, f"a number from 1 to {_FACTOR_MAX:g}")
        if jitter not in get_args(Jitter):
            raise invalid_value("jitter", jitter, '"full", "equal" or "none"')
        retried = _exceptions("retry_on", retry_on)
        fatal = _exceptions("give_up_on", give_up_on)
        for kind in retried:
            if issubclass(kind, fatal):
                raise invalid_value("retry_on", kind, "a type that give_up_on does not cover")
        values: dict[str, object] = {
            "max_attempts": max_attempts,
            "base": base_s,
            "cap": cap_s,
            "factor": float(factor),
            "jitter": jitter,
            "max_age": None if max_age is None else parse_duration(max_age, "max_age"),
            "retry_on": retried,
            "give_up_on": fatal,
        }
        for name, value in values.items():
            object.__setattr__(self, name, value)

    @classmethod
    def for_duration(
        cls, duration: Duration, *, retry_on: Exceptions = (), give_up_on: Exceptions = ()
    ) -> Self:
        """Return a policy whose retry delays add up to about `duration`, such as "1d".

        The period starts with the first failure, however long the message has waited before.

        Args:
            duration: From 1 second to 365 days.
            retry_on: If given, retry only these exception types.
            give_up_on: Never retry these exception types.

        Raises:
            InvalidOption: An argument is invalid.
        """
        remaining = _seconds("duration", duration, LIMITS.delay_max_s)
        if remaining < 1:
            raise invalid_value("duration", duration, "at least 1 second")
        # Keep the default cap unless it gives too few attempts, or more than can be stored.
        cap = max(remaining / 150, min(remaining / 10, 600))
        base, attempts = min(1, cap), 1
        while remaining > 0:
            remaining -= 0.75 * min(cap, base * 2 ** (attempts - 1))  # the mean of equal jitter
            attempts += 1
        return cls(
            attempts, base=base, cap=cap, jitter="equal", retry_on=retry_on, give_up_on=give_up_on
        )

    @property
    def stored_max_attempts(self) -> int:
        """`max_attempts` in its stored form, where 0 means unlimited."""
        return int(self.max_attempts or 0)

    def delay(self, attempt: int, rng: Rng) -> float:
        """Return the seconds to wait after attempt number `attempt` (1 is the first) failed."""
        if attempt < 1:
            raise invalid_value("attempt", attempt, "1 or more")
        try:
            full = min(self.cap, self.base * self.factor ** (attempt - 1))
        except OverflowError:
            # Unlimited retries overflow after about a thousand attempts.
            full = self.cap if self.base else 0.0
        if self.jitter == "none":
            return full
        if self.jitter == "equal":
            return full / 2 + full / 2 * rng.random()
        return full * rng.random()

    def gives_up(self, error: BaseException) -> bool:
        """Return whether `error` must not be retried."""
        if not isinstance(error, Exception):
            return False
        if _matches(error, self.give_up_on, any):
            return True
        return bool(self.retry_on) and not _matches(error, (*self.retry_on, Retry, Snooze), all)

    def too_old(self, age_s: float) -> bool:
        """Return whether a message of this age has exceeded `max_age`."""
        return self.max_age is not None and age_s > self.max_age


def explicit_limit(policy: RetryPolicy | None) -> int | None:
    """Return the attempt limit that a policy sets, or None if it sets none. 0 means unlimited."""
    if policy is None or policy.max_attempts is _DefaultLimit.ATTEMPTS:
        return None
    return policy.stored_max_attempts


def matches_retry_on(policy: RetryPolicy, error: BaseException) -> bool:
    """Return whether `retry_on` lists an error, or all errors of an exception group."""
    return _matches(error, policy.retry_on, all)


def _matches(
    error: BaseException, kinds: Exceptions, combine: Callable[[Iterable[bool]], bool]
) -> bool:
    if isinstance(error, kinds):
        return True
    return isinstance(error, BaseExceptionGroup) and combine(
        _matches(each, kinds, combine) for each in error.exceptions
    )


class QueuePolicy(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """The settings that are stored with a queue.

    Attributes:
        max_attempts: Default number of attempts per message; 0 means unlimited.
        max_crashes: Crashes before a message is dead-lettered; 0 means unlimited.
        retain_ms: How long settled messages and their history are kept, if at all.
        lease_ms: Default lease duration.
        dedup_window_ms: How long a dedup key is remembered.
        max_length: Maximum number of messages, or None for unlimited.
        when_full: What a put does at `max_length`: "block", "reject" or "drop_oldest".
        protocol_defaults: Whether these settings are from the options of the listener that
            created the queue. Any other declaration discards them.
    """

    max_attempts: int = _DefaultLimit.ATTEMPTS.value
    max_crashes: int = LIMITS.max_crashes
    retain_ms: int | None = None
    lease_ms: int = round(LIMITS.lease_default_s * 1000)
    dedup_window_ms: int = round(LIMITS.dedup_window_s * 1000)
    max_length: int | None = None
    when_full: WhenFull = "block"
    protocol_defaults: bool = False

    def __post_init__(self) -> None:
        longest = round(LIMITS.delay_max_s * 1000)
        lease_min, lease_max = round(LIMITS.lease_min_s * 1000), round(LIMITS.lease_max_s * 1000)
        _check_int(
            "max_attempts", self.max_attempts, 0, LIMITS.attempts_max, hint="0 means unlimited"
        )
        _check_int(
            "max_crashes", self.max_crashes, 0, LIMITS.attempts_max, hint="0 means unlimited"
        )
        _check_int("lease_ms", self.lease_ms, lease_min, lease_max)
        _check_int("dedup_window_ms", self.dedup_window_ms, 0, longest)
        if self.retain_ms is not None:
            _check_int(
                "retain_ms", self.retain_ms, 0, 100 * longest, hint="omit it to keep no history"
            )
        if self.max_length is not None:
            _check_int(
                "max_length",
                self.max_length,
                1,
                _LENGTH_MAX,
                hint="omit it for an unbounded queue",
            )
        if self.when_full not in get_args(WhenFull):
            raise invalid_value("when_full", self.when_full, '"block", "reject" or "drop_oldest"')

    def changed(self, **settings: object) -> Self:
        """Return a copy with the given settings. Raises InvalidOption for an invalid one."""
        unknown = settings.keys() - set(self.__struct_fields__)
        if unknown:
            name = min(unknown)
            known = ", ".join(self.__struct_fields__)
            raise InvalidOption(f"unknown queue setting {name!r}", hint=f"use one of: {known}")
        return msgspec.structs.replace(self, **settings)

    def encode(self) -> bytes:
        """Serialize all settings, so that changed defaults never affect an existing queue."""
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, data: bytes | str) -> Self:
        """Deserialize the output of `encode()`.

        Unknown settings are ignored and missing ones get their defaults. Raises StoreCorrupt if
        the data is invalid.
        """
        try:
            return msgspec.json.decode(data, type=cls)
        except (msgspec.MsgspecError, UnicodeError, InvalidOption, RecursionError) as error:
            raise StoreCorrupt(f"stored queue settings are corrupt: {error}") from error


class QueueDefaults(msgspec.Struct, frozen=True):
    """The settings of a new queue, and by queue id, the settings that ignore a new default."""

    policy: QueuePolicy = msgspec.field(default_factory=QueuePolicy)
    pinned: dict[int, frozenset[str]] = msgspec.field(default_factory=dict)

    def applies(self, queue: int, policy: QueuePolicy, setting: str) -> bool:
        """Return whether the queue with this id and policy has no value of its own."""
        is_default = getattr(policy, setting) == getattr(self.policy, setting)
        return is_default and setting not in self.pinned.get(queue, ())

    def own_settings(self, queue: int, policy: QueuePolicy) -> tuple[str, ...]:
        """Return the names of the settings that are known to have been given explicitly."""
        if policy.protocol_defaults:
            return ()
        names = QueuePolicy.__struct_fields__
        return tuple(name for name in names if not self.applies(queue, policy, name))


def is_integer(value: object) -> TypeGuard[int]:
    """Return whether a value is an int, but not a bool. `RetryPolicy().max_attempts` is one."""
    return type(value) is int or value is _DefaultLimit.ATTEMPTS


def _check_int(argument: str, value: object, low: int, high: int, hint: str | None = None) -> None:
    if not is_integer(value) or not low <= value <= high:
        raise invalid_value(argument, value, f"an integer from {low} to {high}", hint)


def _seconds(argument: str, value: Duration, longest: float) -> float:
    seconds = parse_duration(value, argument)
    if seconds > longest:
        raise invalid_value(argument, value, f"at most {longest:g} seconds")
    return seconds


def _exceptions(argument: str, value: object) -> tuple[type[Exception], ...]:
    kinds = value if isinstance(value, tuple | list) else (value,)
    for kind in kinds:
        if not isinstance(kind, type) or not issubclass(kind, Exception):
            raise invalid_value(argument, kind, "an exception class or a tuple of them")
    return cast("tuple[type[Exception], ...]", tuple(kinds))
