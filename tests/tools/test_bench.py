"""The benchmark adds up its figures correctly, runs, and sees a slowdown.

No test here asserts how fast anything is.
"""

import json
import platform
import re
import sqlite3
import sys
from collections.abc import Iterable
from dataclasses import replace
from itertools import count
from pathlib import Path
from time import perf_counter

import pytest

import bench
import bench_cells
import bench_machine
import bench_plan
import bench_store
from bench_figures import (
    Figure,
    Row,
    Value,
    applies,
    busy_table,
    latency_table,
    number,
    percentile,
    ratio_table,
    ratios,
    reached,
    spread,
    table,
    value_table,
)
from tests import checkout, processes

pytestmark = pytest.mark.slow

BENCH = checkout.ROOT / "tools" / "bench.py"
ROW = Row("put", "put", "ours", "theirs", goal=1.0)


def rated(*rates: float) -> list[Figure | None]:
    return [Figure(rate, 10.0) for rate in rates]


def cells_of(line: str) -> list[str]:
    return [cell.strip() for cell in line.strip("|").split("|")]


def assert_well_formed(markdown: str) -> None:
    lines = markdown.splitlines()
    assert len(lines) > 2
    assert len({len(cells_of(line)) for line in lines}) == 1
    assert len({len(line) for line in lines}) == 1
    assert all(line.startswith("| ") and line.endswith(" |") for line in lines)


# --- adding up -----------------------------------------------------------------------------------


def test_a_ratio_is_taken_inside_one_round() -> None:
    # The disk was ten times slower in the second round: the medians alone would say 1.1.
    results = {"ours": rated(200, 20, 220), "theirs": rated(100, 10, 200)}
    assert ratios(results, "ours", "theirs") == [2.0, 2.0, 1.1]
    found = spread(ratios(results, "ours", "theirs"))
    assert found == (2.0, 1.1, 2.0)


def test_of_times_the_shorter_one_is_ahead() -> None:
    results = {
        "ours": [Figure(1.0, 1.0, p50_ms=2.0)],
        "theirs": [Figure(1.0, 1.0, p50_ms=3.0)],
    }
    assert ratios(results, "ours", "theirs", "p50_ms") == [1.5]
    row = Row("latency", "put to handler", "ours", "theirs", 1.2, by="p50_ms")
    assert reached(row, results, 0.2) is True
    assert "1.50 (1.50–1.50)" in latency_table([row], results, 0.2)
    assert ratios({"ours": rated(1), "theirs": rated(1)}, "ours", "theirs", "p50_ms") == []


def test_a_round_without_one_of_the_two_figures_does_not_count() -> None:
    results = {"ours": [None, *rated(30)], "theirs": rated(10, 15)}
    assert ratios(results, "ours", "theirs") == [2.0]
    assert ratios(results, "ours", "nobody") == []
    assert spread([]) is None


def test_a_goal_is_reached_by_the_median_ratio() -> None:
    assert reached(ROW, {"ours": rated(10, 9, 11), "theirs": rated(10, 10, 10)}, 0.2) is True
    assert reached(ROW, {"ours": rated(9, 9, 11), "theirs": rated(10, 10, 10)}, 0.2) is False
    assert reached(ROW, {"ours": [], "theirs": []}, 0.2) is None
    without = Row("put", "put", "ours", "theirs")
    assert reached(without, {"ours": rated(9), "theirs": rated(10)}, 0.2) is None


def test_a_goal_meant_for_other_disks_is_not_judged() -> None:
    row = Row("put", "put", "ours", "theirs", goal=3.0, syncs=(0.1, 1.0))
    results = {"ours": rated(10), "theirs": rated(10)}
    assert applies(row, 0.5)
    assert reached(row, results, 0.5) is False
    assert not applies(row, 2.0)
    assert reached(row, results, 2.0) is None
    assert "if a sync takes 0.1–1 ms" in ratio_table([row], results, 2.0)


def test_a_percentile_is_one_of_the_values() -> None:
    values = [float(n) for n in range(100, 0, -1)]
    assert percentile(values, 0.5) == 51
    assert percentile(values, 0.99) == 100
    assert percentile([7.0], 0.99) == 7


def test_numbers_are_written_with_the_digits_that_mean_something() -> None:
    assert [number(value) for value in (0.9512, 12.34, 123.4, 12345.6)] == [
        "0.95",
        "12.3",
        "123",
        "12,346",
    ]


def test_tables_are_well_formed_and_say_whether_goals_are_reached() -> None:
    results = {"ours": rated(9, 8, 7), "theirs": rated(10, 10, 10)}
    written = ratio_table([ROW], results, 0.2)
    assert_well_formed(written)
    assert "0.80 (0.70–0.90)" in written
    assert "**no**" in written
    assert_well_formed(value_table([Value("huge", "a", "1 ms", "≤ 2 ms", reached=True)]))
    assert_well_formed(busy_table([("put", "ours", "theirs")], results))
    assert_well_formed(table(("a", "b"), [("1", "22"), ("333", "4")]))


# --- what the cells rest on ----------------------------------------------------------------------


def test_commits_are_counted_in_transactions_and_in_autocommit(tmp_path: Path) -> None:
    db = sqlite3.connect(tmp_path / "a.db", isolation_level=None)
    db.execute("CREATE TABLE m(a)")

    def operation() -> object:
        db.execute("INSERT INTO m VALUES (1),(2)")  # one
        db.execute("BEGIN IMMEDIATE")
        db.executemany("INSERT INTO m VALUES (?)", [(1,), (2,)])
        db.execute("COMMIT")  # two
        db.execute("BEGIN")
        db.execute("DELETE FROM m")
        db.execute("ROLLBACK")
        return db.execute("SELECT 1").fetchone()

    with bench_cells.counting(db) as commits:
        operation()
        operation()
    operation()
    assert commits.count == 4
    db.close()


def test_a_cell_ends_early_when_nothing_is_left_to_do() -> None:
    left = iter(range(3))
    watch = bench_cells.Stopwatch()
    assert not watch.run(lambda: next(left, None), seconds=60)
    assert len(watch.taken) == 3
    with pytest.raises(RuntimeError, match="make the slot longer"):
        bench_cells.Stopwatch().figure(1)


def test_what_is_put_off_is_paid_before_the_clock_stops() -> None:
    def pay() -> None:
        until = perf_counter() + 0.05
        while perf_counter() < until:
            pass

    watch = bench_cells.Stopwatch()
    watch.repeat(lambda: None, 3)
    watch.pay(pay)
    found = watch.figure(each=10)
    assert found.rate <= 10 * 3 / 0.05
    assert found.max_ms is not None
    assert found.max_ms < 50


def test_the_threads_of_a_team_are_counted_together() -> None:
    calls = count()
    watch = bench_cells.Stopwatch()
    team = bench_cells.Team(lambda: next(calls), threads=3)
    team.run(0.01, watch)
    done = len(watch.taken)
    team.run(0.01, watch)
    team.close()
    assert done >= 3
    assert len(watch.taken) == next(calls) >= done + 3
    assert watch.seconds >= 0.02


def test_what_fails_in_a_thread_of_a_team_is_raised() -> None:
    def fail() -> None:
        raise ValueError("no")

    team = bench_cells.Team(fail, threads=2)
    with pytest.raises(ValueError, match="no"):
        team.run(0.01, bench_cells.Stopwatch())
    team.close()


def test_cells_take_turns_and_pay_before_they_end() -> None:
    order: list[str] = []

    class Turns:
        def __init__(self, name: str) -> None:
            self.name = name

        def begin(self) -> None:
            order.append(f"begin {self.name}")

        def run_for(self, seconds: float) -> None:
            assert seconds == 2.0
            order.append(self.name)

        def end(self) -> dict[str, Figure]:
            return {self.name: Figure(1.0, 1.0)}

        def close(self) -> None:
            raise AssertionError("whoever opens a cell closes it")

    found = bench_cells.race([Turns("a"), Turns("b")], seconds=4.0, slices=2)
    assert order == ["begin a", "begin b", "a", "b", "b", "a"]
    assert list(found) == ["a", "b"]


def test_the_folder_for_databases_is_gone_afterwards(tmp_path: Path) -> None:
    with bench_machine.scratch(tmp_path) as folder:
        (folder / "a.db").touch()
        assert bench_machine.sync_ms(folder, 3) > 0
    assert list(tmp_path.iterdir()) == []


# --- the plan ------------------------------------------------------------------------------------


def names_of(groups: Iterable[Iterable[str]]) -> set[str]:
    return {name for group in groups for name in group}


def test_every_row_names_cells_that_exist() -> None:
    known = names_of(bench_plan.GROUPS) | {*bench_plan.NEAR, *bench_plan.FAR}
    named = names_of((row.cell, row.against) for row in bench_plan.ROWS)
    named |= names_of((alone, busy) for _, alone, busy in bench_plan.BUSY)
    assert named <= known


def test_what_is_compared_is_run_in_turns() -> None:
    groups = [*map(set, bench_plan.GROUPS), {*bench_plan.NEAR, *bench_plan.FAR}]
    for row in bench_plan.ROWS:
        assert any({row.cell, row.against} <= group for group in groups), row.title


def test_only_the_cells_of_the_wanted_rows_are_run() -> None:
    wanted = bench_plan.wanted(["put-full"])
    assert [list(group) for group in wanted] == [["sqlite3 put FULL", "put FULL"]]
    assert bench_plan.wanted(["backlog"]) == []
    assert any(map(bench_plan.is_busy, bench_plan.wanted(["busy"])))
    assert not any(map(bench_plan.is_busy, wanted))


def test_rounds_go_forth_and_back_and_end_when_time_is_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order: list[str] = []

    def measure(_: object, group: dict[str, object]) -> dict[str, Figure]:
        order.extend(group)
        return {name: Figure(1.0, 1.0) for name in group}

    monkeypatch.setattr(bench_store.StoreRun, "groups", lambda _: [{"a": None}, {"b": None}])
    monkeypatch.setattr(bench_store.StoreRun, "race", measure)
    size = replace(bench_plan.QUICK, rounds=3)
    run = bench_store.StoreRun(size, ["put-full"], tmp_path, budget_s=60)
    run.do_rounds(lambda _: None)
    assert order == ["a", "b", "b", "a", "a", "b"]
    assert [len(figures) for figures in run.results.values()] == [3, 3]
    late = bench_store.StoreRun(size, ["put-full"], tmp_path, budget_s=0)
    late.do_rounds(lambda _: None)
    assert late.rounds == 1


def test_tables_go_between_the_marks_of_a_page() -> None:
    begin, end = bench.MARKS
    page = f"# Title\n\n{begin}\nold\n{end}\n\nafter\n"
    assert bench.insert(page, "new\n") == f"# Title\n\n{begin}\n\nnew\n\n{end}\n\nafter\n"
    with pytest.raises(ValueError, match="lacks"):
        bench.insert("# Title\n", "new\n")


# --- the whole -----------------------------------------------------------------------------------


def test_a_quick_run_measures_every_row(tmp_path: Path) -> None:
    saved = tmp_path / "figures.json"
    command = [sys.executable, str(BENCH), "store", "--quick", "--rounds", "1"]
    done = processes.run(
        [*command, "--dir", str(tmp_path), "--json", str(saved)],
        capture_output=True,
        text=True,
        check=False,
        timeout=280,
    )
    assert done.returncode == 0, done.stderr
    tables = re.findall(r"(?:^\|.*\n)+", done.stdout, re.MULTILINE)
    assert len(tables) == 3
    for found in tables:
        assert_well_formed(found.rstrip("\n"))
    for row in bench_plan.ROWS:
        assert f"| {row.title} " in tables[0]
    found = json.loads(saved.read_text())
    expected = names_of(bench_plan.wanted(bench_plan.KEYS))
    assert set(found["cells"]) == expected | {*bench_plan.NEAR, *bench_plan.FAR}
    assert all(figure["rate"] > 0 for figures in found["cells"].values() for figure in figures)
    assert {value["key"] for value in found["values"]} == {"huge", "paced"}
    assert [path.name for path in tmp_path.iterdir()] == ["figures.json"]
    # What is printed goes into the documents: nothing in it says whose machine it was.
    assert str(tmp_path) not in done.stdout
    assert f" {platform.node()} " not in done.stdout


def test_a_planted_slowdown_is_seen(tmp_path: Path) -> None:
    # Under a heavy load one attempt may be all noise; the planted 200 µs are there every time.
    for _ in range(3):
        (found,) = bench_store.self_test(tmp_path)
        if found.seen:
            return
    pytest.fail(str(found))
