"""The job, schedule and limit state of a store, in a form that two stores can compare."""

from __future__ import annotations

from dataclasses import dataclass, field, fields

from embedq.storage.database import Connection
from embedq.storage.dialect import either
from embedq.storage.read.limits import QUOTA_GROUP

_DONE = either(
    "json_extract(CAST(report AS TEXT),'$.done')",
    "CAST(CAST(convert_from(report,'UTF8') AS json)->>'done' AS BIGINT)",
)
#: By table, a query for its rows and the number of leading columns that form their key.
_QUERIES = {
    "job_queues": ("SELECT name FROM queue WHERE is_job", 1),
    "finished": ("SELECT seq,queue,state,attempts,expires,successor,result FROM job", 1),
    "steps": ("SELECT seq,name,finished,result FROM job_step", 2),
    "progress": (f"SELECT seq,{_DONE} FROM job_progress", 1),
    "keys": ("SELECT seq,coalesce(name,'?'),key FROM job_key LEFT JOIN queue ON id=queue", 1),
    "schedules": ("SELECT name,last_tick,last_seq,paused FROM schedule", 1),
    "limits": ("SELECT id,limits FROM consumer_group WHERE limits IS NOT NULL", 1),
    "usage": ('SELECT grp,expires,"window",deliveries FROM rate_usage', 3),
    "quotas": ("SELECT name,key,declared,overrides FROM quota", 2),
}
Table = dict[tuple, tuple]


@dataclass
class JobTables:
    """Each table maps the key columns of a row to its other columns; see `_QUERIES`."""

    job_queues: Table = field(default_factory=dict)
    finished: Table = field(default_factory=dict)
    steps: Table = field(default_factory=dict)
    progress: Table = field(default_factory=dict)
    keys: Table = field(default_factory=dict)
    schedules: Table = field(default_factory=dict)
    limits: Table = field(default_factory=dict)
    usage: Table = field(default_factory=dict)
    quotas: Table = field(default_factory=dict)

    @classmethod
    def read(cls, db: Connection) -> JobTables:
        return cls(
            **{
                name: {row[:width]: row[width:] for row in db.execute(query)}
                for name, (query, width) in _QUERIES.items()
            }
        )

    def copy(self) -> JobTables:
        return JobTables(*(dict(getattr(self, each.name)) for each in fields(self)))

    @property
    def details(self) -> tuple[Table, ...]:
        """The tables whose keys start with the seq of a job that may be unfinished."""
        return (self.steps, self.progress, self.keys)

    def with_group_numbers(self, groups: list[int]) -> JobTables:
        """Return a copy in which each group id is replaced with its index in `groups`."""
        copy = self.copy()
        numbers = {QUOTA_GROUP: "quotas"} | {group: groups.index(group) for group in groups}
        copy.limits, copy.usage = (
            {(numbers[key[0]], *key[1:]): row for key, row in table.items()}
            for table in (self.limits, self.usage)
        )
        return copy


def delete_rows(table: Table, *first_columns: object) -> None:
    """Delete the rows whose first column has one of the given values."""
    for key in [key for key in table if key[0] in first_columns]:
        del table[key]
