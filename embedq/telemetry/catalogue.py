"""The event catalogue. docs/reference/events.md is generated from this module."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final, NamedTuple

#: Level of per-message events, which are counted but never logged or dispatched.
COUNTED: Final = 0
DEBUG, INFO, WARNING, ERROR = logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR

_LEVEL_NAMES: Final = {COUNTED: "counted", DEBUG: "debug", INFO: "info"} | {
    WARNING: "warning",
    ERROR: "error",
}


class EventSpec(NamedTuple):
    """An event definition. `text` is the log template and `note` is its documentation."""

    level: int
    fields: tuple[str, ...]
    text: str
    note: str

    @property
    def level_name(self) -> str:
        """The level as text: counted, debug, info, warning or error."""
        return _LEVEL_NAMES[self.level]


def _spec(level: int, fields: str, text: str, note: str) -> EventSpec:
    return EventSpec(level, tuple(fields.split()), text, note)


#: The singular of the phrases that contain a number, by the field of that number.
_SINGULARS: Final = (
    ("count", "{count} deliveries", "1 delivery"),
    ("started", "{started} deliveries count", "1 delivery counts"),
    ("started", "{started} deliveries", "1 delivery"),
    ("released", "{released} were", "1 was"),
    ("running", "{running} handlers have", "1 handler has"),
)


def _may_be_normal_exit(name: str, fields: Mapping[str, object]) -> bool:
    """Return whether an event reports the end of a client whose exit status is unknown."""
    return name == "worker_died" and str(fields.get("cause")).startswith("WorkerDied:")


def log_level(name: str, fields: Mapping[str, object]) -> int:
    """Return the level of an event's log record."""
    if fields.get("planned") or (name == "unclean_start" and fields.get("interrupted") == 0):
        return INFO
    if _may_be_normal_exit(name, fields) and not (fields.get("started") or fields.get("released")):
        return INFO
    return CATALOGUE[name].level


def log_template(name: str, fields: Mapping[str, object]) -> str:
    """Return the log template of an event, without the parts that its fields leave unknown."""
    text = CATALOGUE[name].text
    if name == "unclean_start" and fields.get("interrupted") == 0:
        text = text.replace("interrupted deliveries count as attempts", "nothing was interrupted")
    if _may_be_normal_exit(name, fields):
        text = text.replace("died: {cause}", "exited or was killed without closing its broker")
    for field, plural, singular in _SINGULARS:
        if fields.get(field) == 1:
            text = text.replace(plural, singular)
    if not fields.get("pid"):
        text = text.replace(" (process {pid})", "")
    if not fields.get("address"):
        text = text.replace(" from {address!r}", "")
    return text


_MESSAGE: Final = "queue {queue!r}, group {group!r}: message {id}"

#: Names, levels and fields are public API. Add fields, but never rename one.
CATALOGUE: Final[Mapping[str, EventSpec]] = {
    # Per-message counters
    "put": _spec(COUNTED, "queue", "", "messages were stored"),
    "delivered": _spec(COUNTED, "queue group", "", "deliveries were handed to consumers"),
    "acked": _spec(COUNTED, "queue group", "", "deliveries were acked"),
    # Delivery outcomes
    "retried": _spec(
        DEBUG,
        "queue group id seq attempt delay_s error",
        _MESSAGE + " failed attempt {attempt} ({error}); retrying in {delay_s} s",
        "an attempt failed and another will follow",
    ),
    "lease_expired": _spec(
        WARNING,
        "queue group id seq attempt",
        _MESSAGE + " was not settled before the lease of attempt {attempt} expired",
        "a lease expired, or a network client held it when the host died",
    ),
    "released": _spec(
        DEBUG,
        "queue group count",
        "queue {queue!r}, group {group!r}: released {count} deliveries",
        "deliveries were released without using an attempt",
    ),
    "crashed_delivery": _spec(
        WARNING,
        "queue group id seq attempt crashes cause",
        _MESSAGE + " was in attempt {attempt} when its process died: {cause}",
        "the worker or host died during an attempt, which counts as used",
    ),
    "suspect": _spec(
        WARNING,
        "queue group id seq crashes",
        _MESSAGE + " may have crashed its process ({crashes} crashes); retrying it in isolation",
        "messages that were running at a crash are retried one at a time",
    ),
    "dead": _spec(
        WARNING,
        "queue group id seq reason detail job",
        _MESSAGE + " was dead-lettered: {reason} ({detail})",
        "a message became a dead letter; `job` is the name of its job, or empty",
    ),
    "expired": _spec(
        DEBUG,
        "queue group id seq",
        _MESSAGE + " has expired",
        "a message's time to live passed; `dead` is also emitted",
    ),
    "corrupt": _spec(
        ERROR,
        "queue group id seq",
        _MESSAGE + " does not match its checksum",
        "a stored body is corrupt; `dead` is also emitted",
    ),
    "redriven": _spec(
        INFO,
        "queue count by",
        "queue {queue!r}: {count} dead letters were redriven by {by}",
        "dead letters became new messages",
    ),
    "redrive_skipped": _spec(
        WARNING,
        "queue count by",
        "queue {queue!r}: {count} dead letters were not redriven by {by}, because other "
        "calls hold their unique keys",
        "failed jobs remain dead letters, because their unique keys are in use",
    ),
    "dropped": _spec(
        INFO,
        "queue count",
        "queue {queue!r} is full: its {count} oldest messages were dropped",
        "a full queue with `when_full='drop_oldest'` dropped messages",
    ),
    "purged": _spec(
        INFO,
        "queue group what count",
        "queue {queue!r}: {count} {what} were purged",
        "an operator removed messages or dead letters; `group` is None for all groups",
    ),
    "queue_deleted": _spec(
        WARNING,
        "queue count",
        "queue {queue!r} was deleted with {count} messages",
        "an operator deleted a queue",
    ),
    "stage_swept": _spec(
        WARNING,
        "queue sink count",
        "queue {queue!r}: {count} messages that sink {sink!r} had staged were removed",
        "staged data was not published within `stage_kept_s`",
    ),
    "let_go": _spec(
        WARNING,
        "queue group count upto",
        "queue {queue!r}, group {group!r}: stopped retaining {count} messages up to seq {upto}",
        "a Spark reader fell behind by more than `maxHold` and will miss messages",
    ),
    # Consumers
    "consumer_registered": _spec(
        INFO,
        "queue group consumer concurrency kind",
        "queue {queue!r}, group {group!r}: started {consumer} ({kind}, concurrency {concurrency})",
        "a consumer has started",
    ),
    "consumer_error": _spec(
        ERROR,
        "queue group consumer error",
        "queue {queue!r}, group {group!r}: error in consumer {consumer}: {error}",
        "a consumer failed outside its handler; it tries again unless the error is permanent",
    ),
    "handler_failed": _spec(
        INFO,
        "queue group consumer id seq attempt error handler",
        _MESSAGE + ": {handler} failed attempt {attempt}: {error}",
        "a handler raised an exception; `retried` or `dead` follows; `handler` is the name of the "
        "job, or else of the consumer",
    ),
    "handler_timeout": _spec(
        WARNING,
        "queue group consumer id seq attempt timeout_s handler",
        _MESSAGE + ": {handler} exceeded its timeout of {timeout_s} s",
        "a handler ran longer than its timeout",
    ),
    "stuck_slot": _spec(
        ERROR,
        "queue group consumer id seq thread handler",
        _MESSAGE + ": {handler} did not return after cancellation; abandoning thread {thread}",
        "a handler thread ignored cancellation and cannot be stopped",
    ),
    "job_progress": _spec(
        DEBUG,
        "queue group consumer id seq attempt done tasks",
        _MESSAGE + ": {consumer} completed {done} of {tasks} Spark tasks",
        "a handler's Spark jobs made progress (checked once a second)",
    ),
    "job_cancelled": _spec(
        INFO,
        "queue group consumer id seq attempt reason",
        _MESSAGE + ": the Spark jobs of {consumer} were cancelled: {reason}",
        "Spark jobs were cancelled; `reason` is timeout, drain, lease_lost or request",
    ),
    "spark_lost": _spec(
        WARNING,
        "queue group consumer error",
        "queue {queue!r}, group {group!r}: {consumer} has no Spark session: {error}",
        "the JVM died or did not start; the message is released without using an attempt",
    ),
    "loop_blocked": _spec(
        WARNING,
        "queue group consumer seconds stack",
        "queue {queue!r}, group {group!r}: {consumer} blocked the event loop for {seconds} s"
        "\n{stack}",
        "an async handler blocked the event loop",
    ),
    "slot_replaced": _spec(
        WARNING,
        "queue group consumer stuck",
        "queue {queue!r}, group {group!r}: replaced a thread of {consumer} ({stuck} stuck)",
        "a stuck handler thread was replaced",
    ),
    # Worker and client processes
    "worker_died": _spec(
        WARNING,
        "worker pid cause rss started released messages",
        "{worker} (process {pid}) died: {cause}; {started} deliveries had started, {released} "
        "were released",
        "a client process exited without closing its session; logged at INFO if it held no "
        "delivery and its exit status is unknown",
    ),
    "client_lost": _spec(
        WARNING,
        "client pid seconds started released",
        "{client} (process {pid}) has not responded for {seconds} s; {started} deliveries count "
        "as crashed, {released} were released",
        "a client timed out because it was suspended or disconnected",
    ),
    "worker_refused": _spec(
        ERROR,
        "queue group consumer number error",
        "queue {queue!r}, group {group!r}: worker process {number} of {consumer} cannot start: "
        "{error}",
        "a worker process could not start; it is restarted, unless the main module lacks a guard",
    ),
    "worker_recycled": _spec(
        INFO,
        "queue group consumer number pid reason",
        "queue {queue!r}, group {group!r}: worker process {number} of {consumer} ({pid}) is being "
        "replaced after {reason}",
        "a worker reached `max_messages`, `max_rss` or `max_age`, or is replaced after an abort "
        "or a timeout",
    ),
    # Queues
    "queue_declared": _spec(INFO, "queue", "queue {queue!r} was created", "a queue was created"),
    "quota_changed": _spec(
        INFO,
        "quota changes by",
        "quota {quota!r} was changed by {by}: {changes}",
        "a quota was held, or one of its values was set, reset or declared differently",
    ),
    "settings_changed": _spec(
        WARNING,
        "queue changes",
        "queue {queue!r}: an explicit declaration changed {changes}",
        "a declaration replaced stored queue settings",
    ),
    "stranded": _spec(
        WARNING,
        "queue group count",
        "queue {queue!r}: its first group {group!r} starts at the end, so {count} earlier "
        "messages will not be delivered",
        "messages predate every group; add a group that starts at the beginning, or purge them",
    ),
    "paused": _spec(INFO, "queue", "queue {queue!r} was paused", "a queue was paused"),
    "resumed": _spec(INFO, "queue", "queue {queue!r} was resumed", "a queue was resumed"),
    "folder_watched": _spec(
        INFO,
        "queue path count",
        "queue {queue!r}: watching {path} ({count} new files)",
        "`watch_folder` finished its initial scan",
    ),
    "folder_trouble": _spec(
        WARNING,
        "queue path detail",
        "queue {queue!r}: cannot watch {path}: {detail}",
        "a watched folder is missing or a put failed; retried every second",
    ),
    "file_unreadable": _spec(
        WARNING,
        "queue path error",
        "queue {queue!r}: skipped {path}: {error}",
        "a watched file or subfolder is unreadable; retried when it changes",
    ),
    # Listeners
    "listening": _spec(
        INFO,
        "listener protocol",
        "listening on {listener}",
        "a listener started",
    ),
    "listener_closed": _spec(
        INFO,
        "listener protocol cut",
        "closed {listener} and disconnected {cut} clients",
        "a listener stopped",
    ),
    "connection_refused": _spec(
        DEBUG,
        "listener peer reason",
        "{listener}: {peer} was refused: {reason}",
        "too many connections, a disallowed address, or a listener that is stopping",
    ),
    "connection_faulty": _spec(
        DEBUG,
        "listener peer reason detail",
        "{listener}: protocol error from {peer}: {reason} ({detail})",
        "a connection was closed after invalid input or a session error",
    ),
    "connection_cut": _spec(
        INFO,
        "listener peer reason",
        "{listener}: disconnected {peer}: {reason}",
        "a client timed out or stopped reading",
    ),
    "login_failed": _spec(
        WARNING,
        "listener peer name",
        "{listener}: authentication as {name!r} failed for {peer}",
        "a client failed to authenticate",
    ),
    # Remote clients
    "reachable": _spec(
        INFO,
        "endpoint",
        "accepting remote clients on {endpoint}",
        "the host bound its TCP endpoint",
    ),
    "client_refused": _spec(
        WARNING,
        "address why count",
        "rejected {count} remote clients, most recently from {address!r}: {why}",
        "a remote client had no authorized key (emitted at most once a second)",
    ),
    # Host
    "started": _spec(
        INFO, "path epoch", "hosting {path} (epoch {epoch})", "this process became the host"
    ),
    "not_served": _spec(
        ERROR,
        "path detail",
        "{path}: other processes cannot connect directly: {detail}",
        "the host could not bind its IPC socket; in-process calls still work",
    ),
    "stopped": _spec(INFO, "path", "stopped hosting {path}", "the host closed the database"),
    "connected": _spec(
        INFO,
        "path host epoch",
        "connected to {path}, hosted by process {host} (epoch {epoch})",
        "this process connected to the host",
    ),
    "not_hosted": _spec(
        ERROR,
        "path detail",
        "{path} has no host, and this process cannot take over: {detail}",
        "failover did not succeed; retried after a second",
    ),
    "unclean_start": _spec(
        WARNING,
        "path epoch cause interrupted",
        "{path} was not closed cleanly; interrupted deliveries count as attempts ({cause})",
        "the previous host exited without closing the database; logged at INFO if `interrupted`, "
        "the number of interrupted deliveries, is 0",
    ),
    "drain_started": _spec(
        INFO,
        "running grace_s reason",
        "draining ({reason}): {running} handlers have {grace_s} s to finish",
        "consumers stopped claiming messages",
    ),
    "drain_finished": _spec(
        INFO,
        "finished released stuck seconds",
        "drained in {seconds} s: {finished} finished, {released} released, {stuck} stuck",
        "consumers have stopped",
    ),
    "store_full": _spec(
        ERROR,
        "path detail",
        "{path}: puts are refused: {detail}",
        "the disk is nearly full; acks still succeed",
    ),
    "store_recovered": _spec(
        INFO, "path", "{path}: puts are accepted again", "disk space is available again"
    ),
    "store_failed": _spec(
        ERROR,
        "path code detail planned",
        "{path}: the store has stopped: {detail}",
        "the store stopped after an error and must be reopened; a planned stop is logged as info",
    ),
}

#: Fields that can contain text from handlers, and therefore secrets.
REDACTED_FIELDS: Final = frozenset({"error", "detail", "cause", "stack"})

#: Field descriptions for the documentation.
FIELDS: Final[Mapping[str, str]] = {
    "queue": "queue name",
    "group": "consumer group name",
    "quota": "quota name",
    "consumer": "name of the handler function",
    "handler": "name of the job, or of the consumer for other messages",
    "id": "message id",
    "seq": "message sequence number",
    "job": "job name, or empty for a plain message",
    "attempt": "attempt number, starting at 1",
    "crashes": "worker and host crashes during this message",
    "count": "number of messages, files or clients",
    "upto": "last affected sequence number",
    "sink": "the Spark `sinkId`",
    "error": "exception type and message, or a worker's traceback",
    "reason": "short cause, such as a dead-letter reason or the signal that started a drain",
    "detail": "human-readable explanation",
    "endpoint": "the host's `tcp://` address",
    "address": "remote client address",
    "why": "reason for the rejection",
    "code": "error code",
    "planned": "whether `embedq keys rotate` has stopped the host",
    "cause": "how the process died, if known",
    "delay_s": "seconds until the next attempt",
    "timeout_s": "handler timeout in seconds",
    "grace_s": "seconds that handlers have to finish",
    "seconds": "elapsed time",
    "done": "completed Spark tasks",
    "tasks": "Spark tasks known so far",
    "by": "who requested the operation",
    "what": "messages or dead letters",
    "concurrency": "messages that the consumer handles at once",
    "kind": "thread, async or process",
    "thread": "thread name",
    "stuck": "abandoned threads or tasks",
    "stack": "stack trace of the handler",
    "changes": "the changed settings",
    "running": "messages being handled",
    "finished": "messages that finished within the grace period",
    "released": "messages returned to the queue",
    "worker": "worker name",
    "number": "worker index in its pool, starting at 1",
    "messages": "ids of the first interrupted messages",
    "client": "client name",
    "pid": "process id",
    "rss": "last measured resident memory in bytes, or 0",
    "started": "deliveries whose handlers had started",
    "host": "process id of the host",
    "path": "database path, or the watched folder or file",
    "epoch": "number of times a host has opened the database",
    "interrupted": "number of deliveries that the exit of the previous host has interrupted",
    "listener": "listener URL",
    "protocol": "protocol name",
    "peer": "network client address",
    "cut": "clients disconnected after the grace period",
    "name": "user name sent by the client",
}
