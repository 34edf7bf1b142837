"""The checker of the stall tests reports each violation, except where it is documented."""

import pytest

from tests.reliability.stalls.cells import NAMES, Cell
from tests.reliability.stalls.checker import check
from tests.reliability.stalls.journal import Record

CALLED, CONFIRMED = Record("called", "put"), Record("confirmed", "put")
STORED = Record("stored", "put", "first id")
NO_HOST = Record("failed", "put", "NoHost: the host is suspended")
RAN = Record("ran", "workflow 0")


def kinds_of_problems(name, *during_stall, before=(), after=(), route=None):
    cell = Cell.named(name, seconds=1)
    connected = Record("connected", "client", route or cell.route)
    records = [connected, *before, Record("stalled"), *during_stall, Record("resuming"), *after]
    return [each.partition(":")[0] for each in check(cell, records)]


@pytest.mark.parametrize(
    ("after", "kinds"),
    [
        ([CONFIRMED, STORED], []),
        ([CONFIRMED, STORED, STORED], []),  # one message that was delivered twice
        ([CONFIRMED], ["confirmed put lost"]),
        ([CONFIRMED, STORED, Record("stored", "put", "second id")], ["put stored twice"]),
    ],
)
def test_confirmed_put_must_be_stored_once(after, kinds):
    assert kinds_of_problems("sqlite-host-gil-puts-socket", CALLED, after=after) == kinds


@pytest.mark.parametrize(
    ("name", "kinds"),
    [
        ("sqlite-host-commit-puts-socket", ["put confirmed during the stall"]),
        ("postgres-host-gil-puts-socket", []),
        ("sqlite-worker-gil-steps-socket", []),
    ],
)
def test_stall_must_block_puts_unless_another_process_can_confirm_them(name, kinds):
    assert kinds_of_problems(name, CALLED, CONFIRMED, after=[STORED]) == kinds
    assert kinds_of_problems(name, CONFIRMED, before=[CALLED], after=[STORED]) == []


@pytest.mark.parametrize(
    ("name", "error", "kinds"),
    [
        ("sqlite-host-stop-puts-socket", NO_HOST, []),
        ("sqlite-host-stop-puts-socket", Record("failed", "put", "HostGone: "), ["call failed"]),
        ("sqlite-host-gil-puts-socket", NO_HOST, ["call failed"]),
        ("postgres-host-stop-large-socket", NO_HOST, ["call failed"]),
    ],
)
def test_only_the_suspended_host_of_a_file_permits_an_error(name, error, kinds):
    assert kinds_of_problems(name, CALLED, error) == kinds


@pytest.mark.parametrize(
    ("name", "kinds"),
    [
        ("postgres-client-stop-steps-tcp", []),
        ("postgres-client-stop-steps-database", ["work repeated"]),
        ("sqlite-worker-gil-steps-socket", ["work repeated"]),
        ("sqlite-host-stop-steps-socket", ["work repeated"]),
    ],
)
def test_only_a_disconnected_consumer_permits_a_repeat(name, kinds):
    assert kinds_of_problems(name, before=[RAN], after=[RAN]) == kinds


def test_cell_must_use_its_route():
    assert kinds_of_problems("postgres-host-gil-puts-database", route="tcp") == ["wrong route"]


def test_seed_determines_the_times():
    def cells(seed):
        return [Cell.seeded(name, seed) for name in NAMES]

    assert cells("one") == cells("one") != cells("two")
    assert [cell.name for cell in cells("one")] == NAMES
