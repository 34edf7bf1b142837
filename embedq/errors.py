"""The exception hierarchy. docs/reference/errors.md is generated from this module."""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import ClassVar, TypeVar

_E = TypeVar("_E", bound=BaseException)


def short_repr(value: object, most: int = 40) -> str:
    """Describe a value for an error message in about `most` characters.

    Only built-in scalars are shown by value, because an arbitrary `__repr__` can be slow or raise.
    """
    if isinstance(value, str | bytes):
        text = repr(value[: most + 1])
    elif value is None or isinstance(value, int | float | type | timedelta):
        try:
            text = repr(value)
        except ValueError:  # The int exceeds sys.get_int_max_str_digits().
            text = f"a huge {type(value).__name__}"
    else:
        return _describe_type(type(value), most)
    return text if len(text) <= most + 2 else f"{text[:most]}…"


def _describe_type(cls: type, most: int = 40) -> str:
    """Describe a value by its class: "a list", "an object" or "an instance of Engine"."""
    name = cls.__name__ if len(cls.__name__) <= most else f"{cls.__name__[:most]}…"
    if cls.__module__ == "builtins" and name.islower():
        return f"{'an' if name[0] in 'aeiou' else 'a'} {name}"
    return f"an instance of {name}"  # The spelling does not determine the article: UUID, SSLError.


class EmbedqError(Exception):
    """Base class of all embedq errors.

    Attributes:
        code: A stable identifier for the kind of error.
        retryable: Whether the same call may succeed later.
        hint: What to do about the error.
        details: Machine-readable context, such as the name of the invalid argument.
    """

    code: ClassVar[str] = "embedq"
    retryable: ClassVar[bool] = False
    hint: str | None = None

    def __init__(self, message: str, /, *, hint: str | None = None, **details: object) -> None:
        super().__init__(message)
        if hint is not None:
            self.hint = hint
        self.details: dict[str, object] = details

    @property
    def message(self) -> str:
        """The error message without the hint."""
        return str(self.args[0])

    def __str__(self) -> str:
        """Return the message and, on a second line, the hint."""
        return f"{self.message}\nhint: {self.hint}" if self.hint else self.message


class UsageError(EmbedqError):
    """The call is invalid, and retrying it will not help."""

    code = "usage"


class InvalidName(UsageError):
    """A queue name, group name, header name or key is invalid."""

    code = "invalid_name"
    hint = "use 1 to 255 bytes of UTF-8 without control characters"


class InvalidOption(UsageError):
    """An argument or setting has an invalid value."""

    code = "invalid_option"
    hint = "correct the argument named above"


class UnsupportedOption(InvalidOption):
    """The installed version of embedq or of a dependency does not support an option."""

    code = "unsupported_option"
    hint = "remove the option, or upgrade the package that lacks it"


class InvalidPayload(UsageError):
    """A body cannot be encoded, or cannot be decoded to the requested type."""

    code = "invalid_payload"
    hint = "use bytes, str, JSON values, dataclasses, msgspec structs or pydantic models"


class LimitExceeded(UsageError):
    """A message, batch or option exceeds a limit."""

    code = "limit_exceeded"
    hint = "reduce its size; see docs/reference/limits.md"


class NotRunning(UsageError):
    """The broker has not been started, or has been stopped."""

    code = "not_running"
    hint = "start it first: `with broker:` or `broker.run()`"


class ForkedBroker(UsageError):
    """A forked child process used its parent's delivery, connection or in-memory broker."""

    code = "forked_broker"
    hint = "use it in the parent; after a fork, call the Broker or Queue, which reconnects"


class UnsupportedPlatform(UsageError):
    """The operating system lacks a feature that embedq requires."""

    code = "unsupported_platform"
    hint = "use Linux, macOS or Windows"


class MissingExtra(UsageError):
    """An optional dependency is not installed."""

    code = "missing_extra"
    hint = "install the extra named above"


class DeliveryError(EmbedqError):
    """Base class of errors about one message or its lease."""

    code = "delivery"


class StaleLease(DeliveryError):
    """The lease has expired or was already settled, so the call had no effect."""

    code = "stale_lease"
    hint = "discard this delivery; the message is redelivered if it is still unsettled"


class UnknownMessage(DeliveryError):
    """The message no longer exists, or its id belongs to another database."""

    code = "unknown_message"
    hint = "check the id and the queue; settled messages are kept only if retain is set"


class QueueError(EmbedqError):
    """Base class of errors caused by the state of a queue."""

    code = "queue"


class Empty(QueueError):
    """No message became ready within the timeout."""

    code = "empty"
    hint = "pass a longer timeout, or register a consumer"


class QueueNotFound(QueueError):
    """The queue does not exist."""

    code = "queue_not_found"
    hint = "check the name (it is case-sensitive), or declare the queue first"


class GroupNotFound(QueueError):
    """The queue has no consumer group of that name."""

    code = "group_not_found"
    hint = "check the name, or create the group by declaring it or registering a consumer"


class QueueFull(QueueError):
    """The queue has reached its `max_length`."""

    code = "queue_full"
    retryable = True
    hint = "let the consumers catch up, raise max_length, or choose another when_full"


class QueuePaused(QueueError):
    """The operation is not possible while the queue is paused."""

    code = "queue_paused"
    retryable = True
    hint = "resume the queue"


class DuplicateConsumer(QueueError):
    """A second, different handler was registered for the same group of a queue."""

    code = "duplicate_consumer"
    hint = "use a different group=, or pass compete=True to share the messages"


class StageLost(QueueError):
    """Staged data of a Spark sink is missing or incomplete, so nothing was published."""

    code = "stage_lost"
    hint = "write the batch again, and give each concurrent writer its own sinkId"


class NotRetained(QueueError):
    """A Spark stream reads a queue that does not retain messages for it."""

    code = "not_retained"
    hint = "set the `group` option on the stream, or set retain= on the queue"


class MessagesGone(QueueError):
    """The requested offset has been deleted, or belongs to another database."""

    code = "messages_gone"
    hint = (
        "set failOnDataLoss=false (--allow-data-loss on the command line) to skip the missing "
        "messages, or use a new checkpoint with startingOffsets=earliest to read all that remain"
    )


class JobError(EmbedqError):
    """Base class of job errors."""

    code = "job"


class JobNotFound(JobError):
    """The job does not exist, or its result has expired."""

    code = "job_not_found"
    hint = "check the id, or set a longer result_ttl"


class JobFailed(JobError):
    """The job failed permanently. `details` has `id`, `reason`, `error_type` and `traceback`."""

    code = "job_failed"
    hint = "fix the cause, then run the job again with `embedq jobs redrive ID`"


class JobCancelled(JobError):
    """The job was cancelled."""

    code = "job_cancelled"
    hint = "enqueue the job again if you still need its result"


class UnknownJob(JobError):
    """The worker has no job function with the requested name or keyword."""

    code = "unknown_job"
    hint = "deploy and import the module that defines the job in every worker"


class UniqueKeyHeld(JobError):
    """Failed jobs were not redriven, because other calls hold their unique keys.

    They remain dead letters. `details` has the counts `skipped` and `redriven`, and the `id` and
    `holder` of the first skipped job.
    """

    code = "unique_key_held"
    hint = (
        "if the other call is debounced, it has replaced this job, which `embedq dead purge QUEUE "
        "ID` removes; otherwise redrive the job after that call"
    )


class ScheduleNotFound(JobError):
    """No schedule has this name."""

    code = "schedule_not_found"
    hint = "check the name, or start the application that declares the schedule"


class StreamNotFound(JobError):
    """No supervised stream has this name."""

    code = "stream_not_found"
    hint = "check the name, or start the application that declares the stream"


class QuotaNotFound(JobError):
    """A command or the dashboard was given the name of a quota that is not listed."""

    code = "quota_not_found"
    hint = "check the name with `embedq quotas list`, or start the application that uses it"


class OutboxError(EmbedqError):
    """The application's database, which contains the outbox, cannot be used."""

    code = "outbox"
    retryable = True
    hint = "check that the database is running and that the connection settings are correct"


class OutboxNotAttached(OutboxError):
    """The rows of the outbox belong to another embedq database, so they were not relayed."""

    code = "outbox_not_attached"
    retryable = False
    hint = (
        "servers that share an outbox must share one broker: set endpoint= on one, and use "
        'Broker("tcp://host:port") on the others; if this broker replaces that one, or uses a '
        "copy of the application's database, call outbox.attach()"
    )


class SparkFailed(EmbedqError):
    """Spark could not start, or a Spark job failed."""

    code = "spark_failed"
    hint = "set EMBEDQ_DEBUG=1 to see the full output of Spark and the JVM"


class NetworkError(EmbedqError):
    """Base class of listener errors."""

    code = "network"


class ListenFailed(NetworkError):
    """A listener could not bind its address."""

    code = "listen_failed"
    hint = "stop the process that uses the address, or choose another port (0 picks a free one)"


class TransportNotFound(NetworkError):
    """No installed package provides the requested protocol."""

    code = "transport_not_found"
    hint = "check the URL scheme, or install the package that provides the protocol"


class InsecureListener(NetworkError):
    """A listener without authentication would be reachable from other machines."""

    code = "insecure_listener"
    hint = (
        "bind to 127.0.0.1, set auth= (users= in a configuration file) or ca=, "
        "or pass insecure=True"
    )


class NotAllowed(NetworkError):
    """A network client is not authenticated or lacks the required permission."""

    code = "not_allowed"
    hint = "log in, or grant the user the permission"


class StorageError(EmbedqError):
    """Base class of errors about the database file or its host process."""

    code = "storage"


class StoreBusy(StorageError):
    """Another program held a lock for longer than `busy_timeout_s`, or PostgreSQL is down."""

    code = "store_busy"
    retryable = True
    hint = "end the transaction of the other program that has the file open"


class StoreFull(StorageError):
    """The disk is nearly full. New puts are rejected, but acks still succeed."""

    code = "store_full"
    retryable = True
    hint = "free disk space; puts are accepted again within a second"


class StoreInUse(StorageError):
    """Another process already hosts the database. `pid` is its process id, if known."""

    code = "store_in_use"
    hint = "connect to that host instead, or stop it first"

    def __init__(
        self, message: str, /, *, pid: int | None = None, hint: str | None = None, **facts: object
    ) -> None:
        super().__init__(message, hint=hint, pid=pid, **facts)
        self.pid = pid


class HostGone(StorageError):
    """The host exited before it responded, so the outcome of the call is unknown."""

    code = "host_gone"
    retryable = True
    hint = "check whether the operation took effect before you retry it"


class NoHost(StorageError):
    """No process hosts the database, and this process is configured as a client."""

    code = "no_host"
    retryable = True
    hint = 'start the application that hosts it, or open the broker with role="auto"'


class WrongVersion(StorageError):
    """The host runs another release of embedq than this process. No put or enqueue was stored."""

    code = "wrong_version"
    retryable = True
    hint = "repeat the call once all processes run the same release"


class KeyRefused(StorageError):
    """The remote host did not accept this client's public key."""

    code = "key_refused"
    hint = "on the host, run `embedq keys allow NAME KEY` with the key from `embedq keys new`"


class StoreFailed(StorageError):
    """The store stopped after an unrecoverable error, such as a failed write or sync."""

    code = "store_failed"
    hint = "fix the cause (disk, quota, moved file), then open the database again"


class StoreCorrupt(StorageError):
    """The database is inconsistent or fails a checksum."""

    code = "store_corrupt"
    hint = (
        "stop the host, copy the file and its -wal file, then run `embedq salvage SOURCE TARGET` "
        "or restore a backup"
    )


class StoreClosed(StorageError):
    """The store was closed before or during the call."""

    code = "store_closed"
    hint = "start the broker again, or let pending calls finish before you stop it"


class SchemaTooNew(StorageError):
    """A newer release of embedq wrote the file."""

    code = "schema_too_new"
    hint = "upgrade embedq; files are migrated forward only"


class SchemaMissing(StorageError):
    """The database lacks required tables or indexes."""

    code = "schema_missing"
    hint = "restore a backup, or run `embedq salvage SOURCE TARGET` to rebuild the database"


class NotAnEmbedqFile(StorageError):
    """The file is not an embedq database."""

    code = "not_an_embedq_file"
    hint = "choose another path; the file was not modified"


class InsecurePermissions(StorageError):
    """Other users could read, modify or replace the database."""

    code = "insecure_permissions"
    hint = "chmod 600 the file, and keep it in a folder that only its owner can write"


class NetworkFilesystem(StorageError):
    """The path is on a network file system, where locks and syncs cannot be trusted."""

    code = "network_filesystem"
    hint = "choose a path on a local disk"


def invalid_value(
    argument: str, value: object, expected: str, hint: str | None = None
) -> InvalidOption:
    """Return the error for an argument whose value is not what was expected."""
    return InvalidOption(
        f"{argument} must be {expected}, got {short_repr(value)}", hint=hint, argument=argument
    )


def copy_error(error: _E) -> _E:
    """Return a new exception for one of several calls that fail for the same reason.

    Raising one object repeatedly adds the frames of each call to its traceback, which keeps their
    arguments in memory. Only the copy of an unexpected error keeps the traceback of its origin.
    """
    try:
        duplicate = copy.copy(error)
    except Exception:  # noqa: BLE001  # its constructor does not accept its own `args`
        return error
    duplicate.__cause__, duplicate.__context__ = error.__cause__, error.__context__
    duplicate.__suppress_context__ = error.__suppress_context__
    if hasattr(error, "__notes__"):
        duplicate.__notes__ = list(error.__notes__)
    if isinstance(duplicate, EmbedqError):
        duplicate.details = dict(duplicate.details)
    else:
        duplicate.__traceback__ = error.__traceback__
    return duplicate


@contextmanager
def join_hint() -> Iterator[None]:
    """Add the remedy to Python's refusal of a thread. The block must not run application code."""
    try:
        yield
    except RuntimeError as error:
        # Only the message distinguishes these errors from that of the thread limit.
        if str(error).endswith(("interpreter shutdown", "atexit after shutdown")):
            hint = "call Thread.join() in the main thread for each thread that uses the broker"
            error.args = (f"{error}, because the main thread has ended; {hint}",)
        raise
