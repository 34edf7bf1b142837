"""Fixtures for running commands in this process and in subprocesses."""

import json
import os
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from embedq.broker.host import open_engine
from embedq.cli import database
from embedq.cli.program import program
from embedq.message import ErrorInfo
from embedq.storage.sqlite import SqliteStore
from tests.processes import PYTHONPATH, TIMEOUT_S


@dataclass
class Command:
    """Runs `embedq` in this process, on one database."""

    db: Path

    def __call__(self, *args: str, stdin: str | bytes | None = None) -> Result:
        return CliRunner().invoke(
            program, ["--db", str(self.db), *args], input=stdin, prog_name="embedq"
        )

    def ok(self, *args: str, stdin: str | bytes | None = None) -> str:
        result = self(*args, stdin=stdin)
        assert result.exit_code == 0, (result.exit_code, result.output, result.exception)
        return result.stdout

    def json(self, *args: str, stdin: str | bytes | None = None):
        return json.loads(self.ok(*args, "--json", stdin=stdin))

    def lines(self, *args: str, stdin: str | bytes | None = None) -> list:
        return [json.loads(line) for line in self.ok(*args, "--json", stdin=stdin).splitlines()]

    def error(self, *args: str) -> tuple[int, dict]:
        result = self(*args, "--json")
        return result.exit_code, json.loads(result.stderr)["error"]

    def bodies(self, queue: str = "q") -> list[str]:
        return [message["body"] for message in self.json("peek", queue)["messages"]]

    @staticmethod
    def sql(engine, statement: str) -> None:
        """Modify the database without going through the engine."""
        assert isinstance(engine.store, SqliteStore)
        with engine.writer.lock:
            engine.store.connection.execute(statement)

    def dead_letter(self, queue: str, *bodies: bytes, text: str = "it broke") -> None:
        """Put messages and reject them."""
        with open_engine(self.db, maintenance=False) as engine:
            state = engine.queue(queue)
            group = engine.group(state)
            engine.put_many(state, bodies)
            for lease in engine.claim(group, len(bodies)):
                engine.reject(lease, "rejected here", ErrorInfo("ValueError", text, "  File x\n"))


@pytest.fixture
def embedq(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("EMBEDQ_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(database, "WAIT_S", TIMEOUT_S)
    return Command(tmp_path / "q.db")


@dataclass
class LoadedCsv:
    """The outcome of a command that read a CSV file."""

    command: Command
    exit_code: int
    stderr: str

    @property
    def rows(self) -> list[dict]:
        """The stored rows of a command that must have succeeded."""
        assert self.exit_code == 0, self.stderr
        bodies = map(json.loads, self.command.bodies())
        return [body.get("kwargs", body) for body in bodies]

    @property
    def refusal(self) -> str:
        """The error of a command that must have refused the file and stored nothing."""
        assert (self.exit_code, self.command.db.exists()) == (2, False), self.stderr
        return self.stderr


@pytest.fixture(params=["put q --csv --file", "jobs enqueue ship --queue q --csv"])
def load_csv(embedq, request):
    """Pass a CSV file to each of the commands that store its rows."""

    def load(data: str | bytes, *options: str) -> LoadedCsv:
        Path("f.csv").write_bytes(data.encode() if isinstance(data, str) else data)
        result = embedq(*request.param.split(), "f.csv", *options)
        return LoadedCsv(embedq, result.exit_code, result.stderr)

    return load


@pytest.fixture
def short_wait(embedq, monkeypatch):
    """Shorten the wait for a locked database. The test must not connect to a host."""
    monkeypatch.setattr(database, "WAIT_S", 0.3)


@pytest.fixture
def env():
    """The environment for subprocesses, without any embedq settings."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("EMBEDQ_")}
    return {**kept, "PYTHONPATH": PYTHONPATH}
