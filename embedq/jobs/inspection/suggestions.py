"""Advice for the command line and the dashboard when a filter matches no jobs."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

from embedq.access.view import View
from embedq.broker.redaction.redactor import Redactor
from embedq.errors import short_repr
from embedq.jobs.inspection.search import JobSearch
from embedq.storage.read.job_scan import JobFilter

_SUGGESTED: Final = 3
#: The newest jobs also supply names, because an import or an older release stores no signatures.
_NEWEST: Final = 200
_NEWEST_S: Final = 0.5
_SIMILARITY: Final = 0.75
_NAME_CHARS: Final = 100


def similar_names(view: View, name: str | None) -> list[str]:
    """Return the job names that may have been meant, unless a job has exactly this name."""
    if not name:
        return []
    known = set(view.job_signatures())
    if name not in known:
        newest = JobSearch(view.job_scan, view.ids, Redactor(), JobFilter()).page(
            None, _NEWEST, _NEWEST_S
        )
        known.update(record.name for record in newest.records)
    return [] if name in known else _closest(name.lower(), known)[:_SUGGESTED]


def _closest(name: str, known: Iterable[str]) -> list[str]:
    """Return the names that contain `name`, or else those that resemble it."""
    forms = {each: (each.lower(), each.lower().rpartition(".")[2]) for each in sorted(known)}
    if containing := [each for each, (whole, _) in forms.items() if name in whole]:
        return sorted(containing, key=lambda each: name not in forms[each])
    name = name.rpartition(".")[2]  # a common module prefix would make all names similar
    close = get_close_matches(name, {last for _, last in forms.values()}, cutoff=_SIMILARITY)
    return [each for match in close for each, (_, last) in forms.items() if last == match]


def name_hint(view: View, name: str | None) -> str | None:
    """Return `similar_names` as a sentence, or None if there are none."""
    if not (names := similar_names(view, name)):
        return None
    listed = " or ".join(short_repr(each, _NAME_CHARS) for each in names)
    return f"no job is named {short_repr(name, _NAME_CHARS)}; did you mean {listed}?"


def values_alone(selection: JobFilter) -> str | None:
    """Return the search without the names of its `name=value` words, or None if it has none."""
    words = []
    for word in selection.words:
        name, _, value = word.partition("=")
        value = value.strip('"')
        words.append(value if name.isidentifier() and value else word)
    return None if tuple(words) == selection.words else " ".join(words)
