"""The hint for refused cron days gives an expression that runs on the intended days."""

import re
from datetime import UTC, datetime
from itertools import product

import pytest

from embedq import InvalidOption
from embedq.broker.jobs.timetable import Timetable
from embedq.clock import from_ms, to_ms

#: The month starts on a Monday, and has four weeks.
START, END = (to_ms(datetime(2027, month, 1, tzinfo=UTC).timestamp()) for month in (2, 3))
WEEK = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"]


def hint_for(cron):
    with pytest.raises(InvalidOption) as caught:
        Timetable(cron, None, "UTC")
    assert caught.value.details["argument"] == "cron"
    return caught.value.hint


def hinted_days(cron):
    """Return the days of the month on which the hinted expression runs, always at 07:00."""
    expression = re.match(r'write "(.+?)"', hint_for(cron))[1]
    ticks = list(map(from_ms, Timetable(expression, None, "UTC").latest(START, END, 100)))
    assert {f"{tick:%H:%M:%S}" for tick in ticks} == {"07:00:00"}
    return [tick.day for tick in ticks]


def weekly(*days):
    return [day + week for week in (0, 7, 14, 21) for day in days]


@pytest.mark.parametrize(
    ("cron", "days"),
    [
        ("0 7 * * sat-sun", weekly(6, 7)),
        ("0 7 * * mon-sun", weekly(1, 2, 3, 4, 5, 6, 7)),
        ("0 7 * * saturday", weekly(6)),
        ("0 7 * * Saturday,SUNDAY", weekly(6, 7)),
        ("0 7 * * tues,thurs", weekly(2, 4)),
        ("0 7 * * wed,FRI-MON", weekly(1, 3, 5, 6, 7)),
        ("0 7 * * 6-0", weekly(6, 7)),
        ("0 7 * * 7-2", weekly(1, 2, 7)),
        ("0 7 * * mon-sun/2", weekly(1, 3, 5, 7)),
        ("0 7 * * fri-tue/2", weekly(2, 5, 7)),
        ("0 7 * * monday-friday/2", weekly(1, 3, 5)),
        ("0 7 * * monday#2", [8]),
        ("0 7 */2 * sat-sun", [7, 13, 21, 27]),
        ("0 0 7 * * sat-sun", weekly(6, 7)),
        ("0 7 15 * ?", [15]),
        ("0 7 ? * mon", weekly(1)),
        ("0 0 7 ? * sat-sun", weekly(6, 7)),
        ("0 0 7 L * ?", [28]),
        ("0 0 7 15 * ? *", [15]),
        ("0 7 ? * MON#2 *", [8]),
        ("0 7 15 * ? *", [15]),
    ],
)
def test_hinted_expression_runs_on_the_intended_days(cron, days):
    assert hinted_days(cron) == days
    assert hint_for(cron).endswith('"')


def test_every_range_of_full_names_has_a_hint():
    for first, length in product(range(7), range(7)):
        days = sorted((first + offset) % 7 + 1 for offset in range(length + 1))
        assert hinted_days(f"0 7 * * {WEEK[first]}-{WEEK[(first + length) % 7]}") == weekly(*days)


def test_whole_week_matches_every_day_beside_a_day_of_the_month():
    assert hinted_days("0 7 15 * mon-sun") == list(range(1, 29))


def test_hint_says_that_either_restricted_day_field_matches():
    assert hinted_days("0 7 2 * monday") == [1, 2, 8, 15, 22]
    assert "either" in hint_for("0 7 2 * monday")


@pytest.mark.parametrize(
    ("weekday", "days"), [("2", weekly(2)), ("5L", [26]), ("mon,2#1", [1, 2, 8, 15, 22])]
)
def test_hint_for_a_question_mark_explains_weekday_numbers(weekday, days):
    cron = f"0 0 7 ? * {weekday}"
    assert hinted_days(cron) == days
    assert "Quartz" in hint_for(cron)


@pytest.mark.parametrize(
    "cron",
    [
        "0 7 * * someday",
        "0 7 * * s",
        "0 7 * * 9-1",
        "0 7 * * sat-sun/0",
        "0 25 * * sat-sun",
        "0 7 30 2 ?",
        "? 7 * * *",
        "0 7 * ? *",
        "0 7 ? * mon 2030",
        "saturday",
        "",
        7,
    ],
)
def test_expression_without_an_equivalent_gets_the_general_hint(cron):
    assert "minute hour day month weekday" in hint_for(cron)


@pytest.mark.parametrize(
    ("cron", "days"), [("0 3 */2 * 1", [1, 15]), ("0 3 2-3 * 1", [1, 2, 3, 8, 15, 22])]
)
def test_both_day_fields_must_match_if_one_starts_with_a_star(cron, days):
    ticks = Timetable(cron, None, "UTC").latest(START, END, 100)
    assert [from_ms(tick).day for tick in ticks] == days
