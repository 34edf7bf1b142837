"""Compare an archive with its source before a run, to find the rows that the query would skip."""

from __future__ import annotations

import logging
import re
from typing import Final

from embedq.errors import MessagesGone
from embedq.spark.datasource.options import ReadOptions
from embedq.spark.datasource.positions import Offset, OffsetJson
from embedq.spark.datasource.reader import Subscription
from embedq.spark.datasource.scanner import Scanner

_GLOBAL_FLAGS: Final = re.compile(r"((?:\(\?[a-zA-Z]+\))*)(.*)", re.DOTALL)

_log = logging.getLogger("embedq.spark")


def skip_unretained(scanner: Scanner, options: ReadOptions) -> str | None:
    """Return the pattern without the queues that keep no rows to archive, and log their names.

    If no other queue matches, the pattern is unchanged, so that the query raises NotRetained.
    """
    is_kept = options.feed == "dead" or (options.feed == "messages" and options.group)
    if options.pattern is None or is_kept:
        return options.pattern
    subscription = Subscription(scanner, options)
    skipped = sorted(subscription.unretained)
    if len(skipped) in {0, len(subscription.queues)}:
        return options.pattern
    _log.warning(
        "not archiving the %s of queue %s: it has no retain=; set retain= to archive it",
        options.feed,
        ", ".join(map(repr, skipped)),
    )
    if options.group:  # the query skips their history, and still registers its group
        return options.pattern
    flags, pattern = _GLOBAL_FLAGS.findall(options.pattern)[0]
    return rf"{flags}(?!(?-i:{'|'.join(map(re.escape, skipped))})\Z)(?:{pattern})"


def describe_gap(
    scanner: Scanner, options: ReadOptions, offset: OffsetJson, *, has_checkpoint: bool
) -> str | None:
    """Explain why the query will skip unarchived rows that follow `offset`, or return None."""
    subscription = Subscription(scanner, options._replace(fail_on_data_loss=True))
    try:
        end = subscription.resume(Offset.parse(offset))
    except MessagesGone as error:
        return error.message
    start = end if has_checkpoint else subscription.starting_offset().seq
    if subscription.has_rows(end, start):
        return f"it ends at offset {end}, but this run starts at {start}"
    if options.group and subscription.unretained and not subscription.registered:
        return f"group {options.group!r} was removed"
    return None
