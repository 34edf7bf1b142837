"""Searching and counting jobs, for `Jobs`, the command line and the dashboard.

The database returns the jobs that may match. Their text is compared here, after redaction, so that
a search cannot reveal what a page would hide.
"""

from __future__ import annotations

import math
import re
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from embedq.broker.puts.encoding import checked_text
from embedq.broker.redaction.redaction import HIDDEN
from embedq.broker.redaction.redactor import UNAVAILABLE, Redactor
from embedq.clock import SystemClock, parse_duration, to_ms
from embedq.envelope.ids import MessageIds
from embedq.errors import InvalidOption, JobNotFound, invalid_value, short_repr
from embedq.jobs.handle import display_redactor, job_seq
from embedq.jobs.inspection.parameters import (
    StoredCall,
    format_arguments,
    named_arguments,
    one_line_json,
)
from embedq.jobs.interfaces import JobBroker
from embedq.jobs.status import JobPage, PastTime, job_status
from embedq.names import key_text
from embedq.storage.read.job_scan import JobFilter, ScanResult, has_syntax, is_short_id
from embedq.storage.read.jobs import (
    LISTED_BYTES,
    PAGE_MAX,
    STATES,
    JobRecord,
    check_page_size,
    check_state,
)
from embedq.support.printable import escape_controls

if TYPE_CHECKING:
    from embedq.access.view import View

#: The method `job_scan` of a view.
Scan = Callable[[JobFilter, int | None, int], ScanResult]

SEARCH_CHARS: Final = 200
#: The key of `JobSearch.counts` for jobs that have failed at least once.
ERRORS: Final = "errors"
#: The jobs per scan of a search by words, some of which turn out not to match.
_CANDIDATES: Final = 100
_MARKERS: Final = (UNAVAILABLE, HIDDEN, "(hidden: the redact= function failed)")
#: Replaces the markers in jobs and in searches. It has no letters, because the database tests the
#: stored text: a match in a marker would show that the hidden text has the word.
_ANY_MARKER: Final = "\N{OBJECT REPLACEMENT CHARACTER}"
_NAME_AND_VALUE: Final = re.compile(r"\w[^=]*=.+")
_TIME_HINT: Final = 'pass an aware datetime, such as datetime.now(UTC), or an age, such as "2h"'
_monotonic = SystemClock.monotonic


class Found(NamedTuple):
    """Jobs, not yet redacted, and the seq before which the search continues, or None."""

    records: list[JobRecord]
    before: int | None


class Count(NamedTuple):
    """A number of jobs. Unless it is `exact`, there may be more."""

    jobs: int
    exact: bool


def make_filter(
    view: View,
    state: str | None = None,
    name: str | None = None,
    queue: str | None = None,
    since: PastTime | None = None,
    until: PastTime | None = None,
    *,
    search: str | None = None,
    errors: object = False,
    parent: str | None = None,
    limit_key: object = None,
) -> JobFilter:
    """Check the filters of `Jobs.list` and convert them. Raises InvalidOption or JobNotFound."""
    check_state(state)
    ids, now_ms, outbox_job = view.ids, view.now_ms(), view.outbox_job
    if not isinstance(errors, bool):
        raise invalid_value("errors", errors, "True or False")
    since_ms, until_ms = _time_ms(since, "since", now_ms), _time_ms(until, "until", now_ms)
    if since_ms is not None and until_ms is not None and since_ms > until_ms:
        raise InvalidOption(
            "the period ends before it starts: since is later than until",
            hint="swap the two times",
            argument="since",
        )
    name = None if name is None else checked_text(name, "name")
    queue = None if queue is None else checked_text(queue, "queue")
    limit_key = key_text(limit_key, "limit_key")
    limit_key = None if limit_key is None else checked_text(limit_key, "limit_key")
    words, seq = _words(search), None
    if len(words) == 1:
        with suppress(JobNotFound):
            seq = job_seq(ids, words[0], outbox_job)
            words = ()
    parent_seq = None if parent is None else job_seq(ids, parent, outbox_job)
    return JobFilter(
        state, name, queue, words, since_ms, until_ms, errors, seq, parent_seq, limit_key=limit_key
    )


def _words(search: object) -> tuple[str, ...]:
    if search is None:
        return ()
    with suppress(UnicodeEncodeError):
        if isinstance(search, str) and len(search) <= SEARCH_CHARS:
            search.encode()  # rejects lone surrogates
            words = _joined([search]).split()
            return tuple(dict.fromkeys(filter(None, map(_trimmed, words))))
    hint = "search for a few words, such as an order number"
    if type(search) is int:
        hint = f"pass the number as text: '{short_repr(search)}'"
    raise invalid_value("search", search, f"text of at most {SEARCH_CHARS} characters", hint)


def _trimmed(word: str) -> str:
    """Remove the ellipsis before a short id, and the comma that separates two arguments."""
    word = word.lstrip("…")
    return word.removesuffix(",") if _NAME_AND_VALUE.fullmatch(word[:-1]) else word


def _time_ms(time: PastTime | None, name: str, now_ms: int) -> int | None:
    if time is None:
        return None
    if not isinstance(time, datetime):
        try:
            return max(0, now_ms - to_ms(parse_duration(time, name)))
        except InvalidOption:
            expected = "an age of zero or more or a datetime"
            raise invalid_value(name, time, expected, _TIME_HINT) from None
    if time.utcoffset() is None:
        raise InvalidOption(
            f"{name}={time.isoformat()} has no time zone",
            hint=_TIME_HINT,
            argument=name,
        )
    return round(time.timestamp() * 1000)


def find_job(view: View, seq: int) -> JobRecord | None:
    """Return a job, even if its result has expired and it is kept only for its failures."""
    record = view.job_get(seq)
    if record is None:
        return next(iter(view.job_scan(JobFilter(seq=seq), None, 1).records), None)
    return record


def jobs_with_short_id(scan: Scan, ids: MessageIds, short_id: str) -> list[JobRecord]:
    """Return all jobs whose id ends with a short id, or did so before a redrive."""
    search = JobSearch(scan, ids, Redactor(), JobFilter(words=(short_id,)))
    return [record for record in search if _has_short_id(record, ids, short_id)]


@dataclass(eq=False, repr=False)
class JobSearch:
    """The jobs that match a filter, newest first."""

    _scan: Scan
    _ids: MessageIds
    _redactor: Redactor
    _selection: JobFilter

    def page(self, before: int | None, limit: int, timeout: float | None = None) -> Found:
        """Return up to `limit` jobs below the seq `before`, or fewer after `timeout` seconds."""
        records: list[JobRecord] = []
        for record, position in self._steps(self._selection, before, limit, timeout):
            before = position
            if record is not None:
                records.append(record)
            if len(records) == limit:
                break
        return Found(records, before)

    def __iter__(self) -> Iterator[JobRecord]:
        steps = self._steps(self._selection, None, PAGE_MAX, None)
        return (record for record, _ in steps if record is not None)

    def _steps(
        self, selection: JobFilter, before: int | None, size: int, timeout: float | None
    ) -> Iterator[tuple[JobRecord | None, int | None]]:
        """Yield each match or None, with the position that the search has reached."""
        deadline = math.inf if timeout is None else _monotonic() + timeout
        while True:
            found = self._scan(selection, before, _CANDIDATES if selection.words else size)
            for record in found.records:
                yield record if self._matches(record) else None, record.seq
                if selection.words and _monotonic() >= deadline:
                    return
            before = found.before
            yield None, before
            if before is None or _monotonic() >= deadline:
                return

    def _matches(self, record: JobRecord) -> bool:
        if not self._selection.words:
            return True
        shown = self._redactor.job(record)
        if shown.expired:
            shown = replace(shown, body=None)
        text = _searchable_text(shown)
        missing = [
            word
            for word in self._selection.words
            if not (_contains(text, word) or _has_short_id(record, self._ids, word))
        ]
        if missing and all(map(has_syntax, missing)):
            text = f"{_named_positions(shown)}\n{_displayed_text(shown, self._redactor)}"
            return all(_contains(text, word) for word in missing)
        return not missing

    def counts(self, limit: float = math.inf, timeout: float | None = None) -> dict[str, Count]:
        """Count the jobs in each state, and under `ERRORS` those that have failed at least once.

        The filter's own state is ignored. Counting stops at `limit` jobs or after `timeout`.
        """
        everything = replace(self._selection, state=None)
        filters = {state: replace(everything, state=state) for state in STATES}
        filters[ERRORS] = replace(everything, errors=True)
        totals: Counter[str] = Counter()
        if everything.words:
            position = None
            for record, reached in self._steps(everything, None, _CANDIDATES, timeout):
                position = reached
                if record is not None:
                    totals[record.state] += 1
                    totals[ERRORS] += _has_failed(record, everything)
            return {key: Count(totals[key], position is None) for key in filters}
        deadline = math.inf if timeout is None else _monotonic() + timeout
        exact = set()
        pending: deque[tuple[str, int | None]] = deque((key, None) for key in filters)
        while pending:  # in turns, so that one large state does not use all the time
            key, before = pending.popleft()
            if before is None or (totals[key] < limit and _monotonic() < deadline):
                found = self._scan(filters[key], before, 0)
                totals[key] += found.count
                if found.before is None:
                    exact.add(key)
                else:
                    pending.append((key, found.before))
        return {key: Count(totals[key], key in exact) for key in filters}


def as_listed(record: JobRecord) -> JobRecord:
    """Omit large arguments, which a scan includes so that they can be searched and redacted."""
    return replace(record, body=None) if len(record.body or b"") > LISTED_BYTES else record


def _has_short_id(record: JobRecord, ids: MessageIds, word: str) -> bool:
    seqs = (record.seq, *(failure.origin for failure in record.failures))
    return is_short_id(word) and any(ids.encode(seq).endswith(word) for seq in seqs)


def _contains(text: str, word: str) -> bool:
    """Return whether a word is part of the text. A `name=value` must be whole on both sides.

    A word that ends with an ellipsis was truncated by a page, and can continue in the text.
    """
    start = word.rstrip("…")
    if start not in text:
        return False
    if _NAME_AND_VALUE.fullmatch(word) is None:
        return True
    end = r"(?![-.@]?\w)" if start == word else ""
    return re.search(rf"(?<!\w){re.escape(start)}{end}", text) is not None


def _has_failed(record: JobRecord, selection: JobFilter) -> bool:
    """Return whether a job also matches `selection` with `errors` set."""
    times = [failure.failed for failure in record.failures]
    if record.state == "failed":
        times.append(record.finished or 0)
    if not selection.has_period:
        return bool(times or record.errors)
    until = math.inf if selection.until_ms is None else selection.until_ms
    return any((selection.since_ms or 0) <= time < until for time in times)


def _searchable_text(record: JobRecord) -> str:
    """Return the name, arguments and errors of a redacted job, in lowercase."""
    errors = (*record.errors, *(failure.error for failure in record.failures))
    parts = [record.name, record.reason, *(f"{each.type}: {each.message}" for each in errors)]
    with suppress(ValueError, RecursionError):  # any producer can put a malformed body
        call = msgspec.json.decode(record.body or b"{}", type=StoredCall)
        pending: list[object] = [each for each in (call.args, call.kwargs) if each]
        parts += (msgspec.json.encode(each).decode() for each in pending)
        while pending:  # also the forms without JSON's escapes, and `name=value`
            value = pending.pop()
            if isinstance(value, str):
                parts.append(value)
            elif isinstance(value, list):
                pending += value
            elif isinstance(value, dict):
                pending += value.values()
                for key, each in value.items():
                    parts += _named_forms(key, each)
    return _joined(parts)


def _displayed_text(record: JobRecord, redactor: Redactor) -> str:
    """Return a redacted job as the lists and its page display it, in lowercase."""
    errors = (*record.errors, *(failure.error for failure in record.failures))
    parts = [record.name, record.reason, *(each.message for each in errors)]
    if record.body:
        with suppress(ValueError, RecursionError):
            parts.append(redactor(format_arguments(record, record.parameters)))
            parts.append(one_line_json(named_arguments(record, record.parameters)[1]))
            parts += (record.body.decode(), msgspec.json.format(record.body, indent=0).decode())
    return _joined([escape_controls(part, keep="\n\t") for part in parts])


def _named_positions(record: JobRecord) -> str:
    """Return the positional arguments of a redacted job as `name=value`, in lowercase."""
    if not (names := record.parameters):
        return ""
    parts: list[str] = []
    with suppress(ValueError, RecursionError):
        call = msgspec.json.decode(record.body or b"{}", type=StoredCall)
        offset = max(0, call.offset) if isinstance(call.offset, int) else 0
        for position, value in enumerate(call.args, offset):
            if position < len(names) or names[-1].startswith("*"):
                parts += _named_forms(names[min(position, len(names) - 1)].lstrip("*"), value)
    return _joined(parts)


def _named_forms(name: str, value: object) -> tuple[str, ...]:
    is_scalar = isinstance(value, str | int | float)
    return (f"{name}={value}", f'{name}="{value}"') if is_scalar else ()


def _joined(parts: list[str]) -> str:
    text = "\n".join(parts)
    for marker in _MARKERS:
        text = text.replace(marker, _ANY_MARKER)
    return text.lower()


class JobFinder:
    """Searches a broker's database with its redaction rules, for `Jobs`."""

    def __init__(self, broker: JobBroker) -> None:
        self._broker = broker

    def page(
        self, selection: JobFilter, before: str | None, limit: int, timeout: float | None
    ) -> JobPage:
        """Return the jobs that precede the id `before`, as far as `timeout` seconds allow."""
        check_page_size(limit)
        ids = self._broker.holder.view.ids
        seq = None if before is None else job_seq(ids, before)
        found = self._search(selection).page(seq, limit, timeout)
        jobs = [job_status(as_listed(record), ids) for record in found.records]
        return JobPage(jobs, None if found.before is None else ids.encode(found.before))

    def counts(self, selection: JobFilter) -> dict[str, int]:
        """Return the number of jobs in each state, and under `ERRORS` of those with errors."""
        return {key: count.jobs for key, count in self._search(selection).counts().items()}

    def _search(self, selection: JobFilter) -> JobSearch:
        view = self._broker.holder.view
        redactor = display_redactor(self._broker) if selection.words else Redactor()
        return JobSearch(view.job_scan, view.ids, redactor, selection)
