"""Pipelines over queue history: archive, compact, report, triage, redrive and replay."""

from typing import TYPE_CHECKING

from embedq.support.imports import lazy_getattr

if TYPE_CHECKING:
    from embedq.spark.pipelines.archiving import Archived, archive
    from embedq.spark.pipelines.causes import Cause, redrive, triage
    from embedq.spark.pipelines.compaction import Compacted, compact
    from embedq.spark.pipelines.reading import committed_files
    from embedq.spark.pipelines.replaying import Replayed, replay
    from embedq.spark.pipelines.reporting import Reported, report

__all__ = [
    "Archived",
    "Cause",
    "Compacted",
    "Replayed",
    "Reported",
    "archive",
    "committed_files",
    "compact",
    "redrive",
    "replay",
    "report",
    "triage",
]

_LAZY_EXPORTS = {
    "Archived": "embedq.spark.pipelines.archiving",
    "archive": "embedq.spark.pipelines.archiving",
    "Compacted": "embedq.spark.pipelines.compaction",
    "compact": "embedq.spark.pipelines.compaction",
    "committed_files": "embedq.spark.pipelines.reading",
    "Cause": "embedq.spark.pipelines.causes",
    "redrive": "embedq.spark.pipelines.causes",
    "Reported": "embedq.spark.pipelines.reporting",
    "report": "embedq.spark.pipelines.reporting",
    "triage": "embedq.spark.pipelines.causes",
    "Replayed": "embedq.spark.pipelines.replaying",
    "replay": "embedq.spark.pipelines.replaying",
}

__getattr__ = lazy_getattr(__name__, _LAZY_EXPORTS)
