"""Seeded mixes of archive runs, kills, compactions, restores and copies, against a journal."""

import random
import shutil
from contextlib import suppress
from itertools import count

import pytest
from click.testing import CliRunner

from embedq import Broker, MessagesGone
from embedq.cli.program import program
from embedq.errors import StorageError
from embedq.spark import pipelines
from embedq.spark.pipelines import batches
from tests.app.harness import LONG
from tests.spark.archives import Killed, before_each_write, committed, kill_after

#: The column that has the token of a message.
TOKENS = {"history": "error_message", "messages": "body", "dead": "body"}


class Scenario:
    """An application and its archive. Each message has a unique token, and fails once."""

    def __init__(self, spark, folder, postgres, include, seed):
        self.spark, self.folder, self.postgres, self.include = spark, folder, postgres, include
        self.random, self.numbers = random.Random(seed), count()
        self.location = self.new_location(on_postgres=seed % 2)
        #: The tokens in the database and in its backup.
        self.stored, self.backed_up = set(), set()
        #: The tokens that were stored during a complete run, and during any run.
        self.required, self.allowed = set(), set()

    def new_location(self, on_postgres):
        if on_postgres:
            return self.postgres.new_schema()
        return str(self.folder / f"{next(self.numbers)}.db")

    @property
    def schema(self):
        return self.location.partition("&schema=")[2]

    def work(self):
        for _ in range(self.random.randint(1, 2)):
            with Broker(self.location) as broker:
                queue = broker.queue("orders", bytes, retain="1d")
                broker.queue("unretained").put(1)
                for _ in range(self.random.randint(1, 4)):
                    token = f"token {next(self.numbers)}"
                    queue.put(token.encode())
                    queue.get(60).reject("no", ValueError(token))
                    self.stored.add(token)

    def back_up(self):
        self.backed_up = set(self.stored)
        if self.schema:
            self.postgres.dump(self.schema)
            return
        (self.folder / "backup.db").unlink(missing_ok=True)
        with Broker(self.location) as broker:
            broker.backup(self.folder / "backup.db")

    def restore(self):
        self.stored = set(self.backed_up)
        if self.schema:
            self.postgres.restore(self.schema)
        else:
            self.location = shutil.copy(self.folder / "backup.db", self.new_location(False))

    def copy(self):
        source, self.location = self.location, self.new_location(on_postgres=not self.schema)
        done = CliRunner().invoke(program, ["copy", source, self.location])
        assert done.exit_code == 0, done.output

    def archive(self):
        source = {"path": self.location, "subscribePattern": ".*", "include": self.include}
        self.allowed |= self.stored
        try:
            pipelines.archive(self.spark, source, self.folder / "archive")
        except MessagesGone:
            pipelines.archive(self.spark, source, self.folder / "archive", failOnDataLoss=False)
        self.required |= self.stored

    def remove_checkpoint(self):
        shutil.rmtree(self.folder / "archive/_checkpoint", ignore_errors=True)

    def compact(self):
        pipelines.compact(self.spark, self.folder / "archive")

    def killed(self, pipeline, max_steps):
        from pyspark.errors import StreamingQueryException

        action = kill_after(self.random.randrange(max_steps))
        with suppress(Killed), before_each_write(action):
            try:
                pipeline()
            except StreamingQueryException as error:
                if "Killed" not in str(error):
                    raise
        self.check()

    def check(self):
        values = committed(self.folder / "archive", self.include, TOKENS[self.include])
        tokens = [each.decode() if isinstance(each, bytes) else each for each in values]
        assert len(tokens) == len(set(tokens)), "repeated rows"
        assert self.required <= set(tokens), "missing rows"
        assert set(tokens) <= self.allowed, "unknown rows"

    def run(self, rounds):
        """On each store, archive rows after a backup, and restore it among the other events."""
        for change_store in (None, self.copy):
            if change_store:
                change_store()
            self.work()
            self.back_up()
            self.work()
            self.archive()
            for _ in range(rounds):
                events = [
                    self.restore,
                    self.work,
                    lambda: self.killed(self.archive, 7),
                    lambda: self.killed(self.compact, 12),
                    self.random.choice([self.back_up, self.restore, self.remove_checkpoint]),
                ]
                for event in self.random.sample(events, len(events)):
                    event()
                self.work()
                self.archive()
                self.check()
        self.compact()
        self.check()


@pytest.mark.long
@pytest.mark.system
@pytest.mark.parametrize("seed", range(12 if LONG else 3))
def test_archive_agrees_with_the_journal(spark, postgres, tmp_path, seed):
    Scenario(spark, tmp_path, postgres, list(TOKENS)[seed % 3], seed).run(4 if LONG else 1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "finding"),
    [
        ((batches.Batch, "may_contain", lambda *_: False), "repeated rows"),
        ((batches.BatchName, "replaces", lambda merged, other: merged != other), "is missing"),
    ],
    ids=["archive-repeats-rows", "compaction-deletes-too-much"],
)
def test_journal_detects_a_planted_fault(spark, tmp_path, monkeypatch, fault, finding):
    monkeypatch.setattr(*fault)
    scenario = Scenario(spark, tmp_path, None, "history", seed=0)
    for _ in range(2 if finding == "repeated rows" else 3):
        scenario.remove_checkpoint()
        scenario.work()
        scenario.archive()
    scenario.compact()
    with pytest.raises((AssertionError, StorageError), match=finding):
        scenario.check()
