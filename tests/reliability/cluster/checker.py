"""Compare the applications' journal with an audit of what PostgreSQL has committed."""

import json
from bisect import bisect_left
from collections import Counter, defaultdict
from itertools import pairwise, product
from pathlib import Path
from typing import NamedTuple

from tests.reliability.cluster import repeats

#: Triggers record each stored message, each host and each failed attempt in the same transaction.
#: While `audit.unlock` names a session, its next put loses the lock and waits for another host.
AUDIT = """
CREATE SCHEMA audit;
CREATE TABLE audit.message (seq BIGINT, body BYTEA, backend INTEGER, epoch BIGINT);
CREATE TABLE audit.host (machine TEXT);
CREATE TABLE audit.lost_attempt (queue TEXT);
CREATE TABLE audit.unlock (backend BIGINT);
CREATE FUNCTION audit.epoch() RETURNS BIGINT LANGUAGE sql
RETURN (SELECT value FROM embedq.meta WHERE key='epoch');
CREATE FUNCTION audit.on_message() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
DECLARE
  epoch BIGINT = audit.epoch();
BEGIN
  IF pg_backend_pid() IN (SELECT backend FROM audit.unlock) THEN
    PERFORM pg_advisory_unlock_all();
    WHILE audit.epoch()=epoch LOOP
      PERFORM pg_sleep(0.05);
    END LOOP;
  END IF;
  INSERT INTO audit.message VALUES (NEW.seq,NEW.body,pg_backend_pid(),audit.epoch());
  RETURN NULL;
END $$;
CREATE FUNCTION audit.on_host() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
  INSERT INTO audit.host VALUES (NEW.machine);
  RETURN NULL;
END $$;
CREATE FUNCTION audit.on_failure() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
  INSERT INTO audit.lost_attempt SELECT queue.name FROM embedq.queue
  JOIN embedq.consumer_group ON consumer_group.queue=queue.id WHERE consumer_group.id=NEW.grp;
  RETURN NULL;
END $$;
CREATE TRIGGER audit AFTER UPDATE ON embedq.delivery
FOR EACH ROW WHEN (OLD.ended IS NULL AND NEW.outcome<10) EXECUTE FUNCTION audit.on_failure();
CREATE TRIGGER audit AFTER INSERT ON embedq.msg FOR EACH ROW EXECUTE FUNCTION audit.on_message();
CREATE TRIGGER audit AFTER UPDATE OF backend ON embedq.host
FOR EACH ROW EXECUTE FUNCTION audit.on_host();
"""
POOLS = ("thread", "process", "async")
#: The machine whose process has no consumers.
WEB = "web"


class Entry(NamedTuple):
    at: float
    machine: str
    event: str
    kind: str
    tag: str
    #: The job id, the result of a step, an error, a route, a number, or where a job is held.
    detail: str
    #: When the job's function was called, if a job has written the entry.
    started: float = 0.0


def _pools_of(machines, *other_kinds):
    return set(product(set(machines) - {WEB}, (*POOLS, *other_kinds)))


class Journal:
    def __init__(self):
        Path("journal").touch()
        self._file = Path("journal").open("rb")  # noqa: SIM115
        self._partial = b""
        self._entries = []
        #: The latest time up to each entry. The entries themselves are only roughly in order.
        self._latest = []

    def since(self, start=0.0):
        *lines, self._partial = (self._partial + self._file.read()).split(b"\n")
        for line in lines:
            self._entries.append(entry := Entry(*json.loads(line)))
            self._latest.append(max([entry.at, *self._latest[-1:]]))
        recent = self._entries[bisect_left(self._latest, start) :]
        return [each for each in recent if each.at >= start]

    def idle(self, machines, start):
        """Return the producers and consumers that have done nothing since `start`."""
        entries = self.since(start)
        active = {(each.machine, each.kind) for each in entries if each.event == "ran"}
        active |= {(each.machine, "producer") for each in entries if each.event == "confirmed"}
        active |= {("any", kind) for _, kind in active}
        expected = {(name, "producer") for name in machines} | _pools_of(machines)
        return sorted((expected | {("any", "tick")}) - active)

    def is_holding(self, machines, start):
        """Return whether a step, a gather, quick jobs and a job in each pool wait for a fault."""
        held = [each for each in self.since(start) if each.event == "held"]
        pools = {(each.machine, each.kind) for each in held}
        places = {each.detail for each in held}
        return pools >= _pools_of(machines, "quick") and places >= {"step", "gather"}

    def routes(self, start):
        """Return the latest route of each machine that has put a job since `start`.

        That of the host's machine is "host", whether its application or a sidecar is the host.
        """
        found = [each for each in self.since(start) if each.event == "route"]
        return {each.machine: each.detail.replace("socket", "host") for each in found}

    def bounds(self):
        """Return how many attempts the interruption of one machine may cost each queue."""
        return {each.tag: each.detail for each in self.since() if each.event == "bound"}

    def pauses(self, machines, start, end):
        """Return the longest times without a put on one of `machines`, and a job in one pool."""
        times = defaultdict(list)
        for each in self.since(start):
            if each.machine in machines and each.event == "confirmed":
                times[each.machine].append(each.at)
            elif each.event == "ran":
                times[each.kind].append(each.at)
        longest = {
            key: max(b - a for a, b in pairwise(sorted([start, *times[key], end])))
            for key in (*machines, *POOLS)
        }
        return [round(max(map(longest.get, keys)), 2) for keys in (machines, POOLS)]

    def unfinished(self):
        """Return the confirmed jobs that have not run."""
        entries = self.since()
        ran = {(each.tag, each.detail) for each in entries if each.event == "ran"}
        confirmed = [each for each in entries if each.event == "confirmed"]
        return [each for each in confirmed if (each.tag, each.detail) not in ran]

    def missed_ticks(self):
        ticks = {int(each.tag) for each in self.since() if each.kind == "tick"}
        return sorted(set(range(min(ticks), max(ticks))) - ticks)

    def backlog(self):
        return len(self.unfinished()) + len(self.missed_ticks())


def deposed_commits(query):
    rows = query("SELECT epoch FROM audit.message GROUP BY 1 HAVING count(DISTINCT backend)>1")
    return [f"a deposed host committed in epoch {epoch}" for (epoch,) in rows]


def lost_attempts(query):
    """Count the attempts of each queue that have crashed, timed out or failed."""
    return Counter(dict(query("SELECT queue,count(*) FROM audit.lost_attempt GROUP BY 1")))


def open_deliveries(query):
    return set(query("SELECT seq,attempt,epoch FROM embedq.delivery WHERE ended IS NULL"))


def problems(journal, query, interruptions):
    """Yield each violated guarantee. The producers must have finished."""
    entries = journal.since()
    yield from deposed_commits(query)
    yield from repeats.problems(entries, interruptions)
    yield from (f"lost: {each}" for each in journal.unfinished())
    yield from (f"tick {each} did not fire" for each in journal.missed_ticks())
    yield from (f"permanent error: {each}" for each in entries if each.event == "failed")
    yield from (f"dead letter: {row}" for row in query("SELECT * FROM embedq.dead"))
    attempts = Counter((each.tag, each.detail) for each in entries if each.event == "attempt")
    yield from (f"attempt was not counted: {key}" for key, n in attempts.items() if n > 1)
    counted = lost_attempts(query)
    repeated = Counter(
        each.kind for each in entries if each.event == "attempt" and each.detail > 1
    )
    yield from (f"the audit lacks attempts of {queue}" for queue in repeated - counted)
    if Path("prefetch").exists() and not any(each.event == "prefetched" for each in entries):
        yield "no consumer has prefetched"

    messages = query("SELECT seq,body FROM audit.message")
    calls = [json.loads(body) for _, body in messages]
    stored = Counter(call["args"][0] for call in calls if call["job"] != "tick")
    yield from (f"{tag} was stored {n} times" for tag, n in stored.items() if n > 1)
    seqs = Counter(seq for seq, _ in messages)
    yield from (f"seq {seq} was used {n} times" for seq, n in seqs.items() if n > 1)

    put = {each.tag for each in entries if each.event == "putting"}
    ids = defaultdict(set)
    for each in entries:
        if each.event in {"confirmed", "ran"}:
            ids[each.kind, each.tag].add(each.detail)
            if each.kind != "tick" and not (stored[each.tag] and each.tag.split("/")[0] in put):
                yield f"not stored, or never put: {each}"
    yield from (f"{key} has the ids {found}" for key, found in ids.items() if len(found) > 1)
