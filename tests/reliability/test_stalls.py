"""A stalled process delays its peers, and neither dies nor repeats their work.

CI runs only the first case of a slow test, so each cell that it must run has its own function.
`tools/stalls.py` runs all cells.
"""

import pytest

from tests.platforms import require
from tests.postgres import find_programs

require("/proc")

from tests.reliability.stalls.cells import LONG_S, SHORT_S, Cell  # noqa: E402
from tests.reliability.stalls.runner import run_cell  # noqa: E402

pytestmark = [pytest.mark.reliability, pytest.mark.slow]


@pytest.fixture
def installed_postgres():
    """Skip without PostgreSQL. A cell starts its own server, because it may stall that."""
    pytest.importorskip("psycopg")
    if find_programs() is None:
        pytest.skip("the PostgreSQL server is not installed: initdb was not found")


@pytest.mark.long
def test_host_that_holds_the_gil_survives_concurrent_puts(tmp_path):
    cell = Cell.named("sqlite-host-gil-puts-socket", LONG_S)
    assert run_cell(cell, tmp_path).problems == []


@pytest.mark.long
def test_client_that_holds_the_gil_keeps_its_jobs_while_events_arrive(tmp_path):
    cell = Cell.named("sqlite-client-gil-events-socket", LONG_S)
    assert run_cell(cell, tmp_path).problems == []


@pytest.mark.long
@pytest.mark.system
@pytest.mark.usefixtures("installed_postgres")
def test_client_with_large_puts_takes_over_from_a_suspended_host(tmp_path):
    cell = Cell.named("postgres-host-stop-large-socket", SHORT_S)
    assert run_cell(cell, tmp_path).problems == []


@pytest.mark.long
@pytest.mark.system
@pytest.mark.usefixtures("installed_postgres")
def test_steps_through_the_database_wait_for_an_absent_standby(tmp_path):
    cell = Cell.named("postgres-server-commit-steps-database", SHORT_S)
    assert run_cell(cell, tmp_path).problems == []


@pytest.mark.parametrize(
    ("fault", "load", "kinds"),
    [
        ("lose-puts", "puts", {"confirmed put lost"}),
        ("abort-host", "puts", {"process died"}),
        ("double-puts", "puts", {"put stored twice"}),
        ("double-puts", "large", {"put stored twice", "work repeated"}),
        ("fail-puts", "puts", {"call failed"}),
        ("repeat-steps", "steps", {"work repeated"}),
    ],
)
def test_planted_fault_is_detected(tmp_path, fault, load, kinds):
    cell = Cell.named(f"sqlite-host-gil-{load}-socket", seconds=1)
    problems = run_cell(cell, tmp_path, planted=fault).problems
    found = {each.partition(":")[0] for each in problems}
    # A client that confirms puts by itself does so during the stall only if it gets to run.
    assert found - {"put confirmed during the stall"} == kinds
