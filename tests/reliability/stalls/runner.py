"""Runs one cell: starts the load, stalls a party, lets the load finish, and checks the journal."""

from __future__ import annotations

import time
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple

from tests.reliability.stalls import checker, methods
from tests.reliability.stalls.cells import Cell
from tests.reliability.stalls.deployment import CellError, Deployment, deploy
from tests.reliability.stalls.journal import puts_within_stall, select


class Report(NamedTuple):
    """The problems of a cell, and counts that include the permitted errors and repeats."""

    problems: list[str]
    confirmed: int
    errors: int
    runs: int
    repeats: int


def run_cell(cell: Cell, folder: Path, *, planted: str = "") -> Report:
    """Run a cell in an empty folder, which then has its journal and its logs."""
    problems = []
    with deploy(cell, folder, planted) as deployment:
        journal = deployment.journal
        try:
            deployment.start("host")
            deployment.start("client")
            time.sleep(cell.phase_s)
            _stall(deployment)
            _wait_for_recovery(deployment)
            deployment.finish_load()
            problems += checker.check(cell, journal.read())
            deployment.stop()
        except CellError as error:
            problems.append(str(error))
        problems += deployment.aborts()
    records = journal.read()
    return Report(
        problems,
        confirmed=len(select(records, "confirmed")),
        errors=len(select(records, "failed")),
        runs=len(select(records, "ran")),
        repeats=len(checker.repeated_runs(records)),
    )


def _stall(deployment: Deployment) -> None:
    cell, journal = deployment.cell, deployment.journal
    with _method(deployment):
        journal.record("stalled")
        # The duration starts when the client's receive queue is full, however slow the machine is.
        # The route through the database has no such queue, and limits the duration of a stall.
        if cell.load.events and cell.route != "database":
            deployment.wait_for(lambda: journal.find("emitted"), "the host emits all events")
        time.sleep(cell.seconds)
        if cell.expects_takeover:
            deployment.wait_for(
                lambda: puts_within_stall(journal.read()),
                "another process takes over and confirms a put",
            )
        journal.record("resuming")


def _method(deployment: Deployment) -> AbstractContextManager[None]:
    cell, server = deployment.cell, deployment.server
    if cell.party == "server":
        stall = methods.suspended_server if cell.method == "stop" else methods.absent_standby
        return stall(server)
    pid = deployment.pid_of_party()
    if cell.method == "gil":
        return methods.held_gil(deployment.folder, pid)
    if cell.method == "stop":
        return methods.suspended(pid)
    return methods.blocked_syncs(deployment.folder)


def _wait_for_recovery(deployment: Deployment) -> None:
    """Wait until a put that was called after the stall has returned or failed."""
    journal = deployment.journal
    earlier = {each.key for each in journal.find("called")}

    def has_new_outcome() -> bool:
        outcomes = [each for each in journal.read() if each.event in {"confirmed", "failed"}]
        return any(each.key not in earlier for each in outcomes)

    deployment.wait_for(has_new_outcome, "a put completes after the stall")
