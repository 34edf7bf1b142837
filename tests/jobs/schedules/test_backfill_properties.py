"""A backfill has the ticks of a schedule that runs through the same period."""

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import example, given, settings, strategies as st

from embedq import Broker, current_job
from embedq.testing import Sandbox

SKIPPED_MIDNIGHT = datetime(2026, 9, 6, 4, tzinfo=UTC)
#: A zone, and a time at which its clocks changed.
CHANGES = [
    ("Europe/Paris", datetime(2026, 3, 29, 1, tzinfo=UTC)),
    ("Europe/Paris", datetime(2026, 10, 25, 1, tzinfo=UTC)),
    ("America/New_York", datetime(2026, 3, 8, 7, tzinfo=UTC)),
    ("America/New_York", datetime(2026, 11, 1, 6, tzinfo=UTC)),
    ("America/Santiago", datetime(2026, 4, 5, 3, tzinfo=UTC)),  # at midnight
    ("America/Santiago", SKIPPED_MIDNIGHT),
    ("America/St_Johns", datetime(2026, 3, 8, 5, 30, tzinfo=UTC)),  # 3.5 hours behind UTC
    ("America/St_Johns", datetime(2026, 11, 1, 4, 30, tzinfo=UTC)),
    ("Pacific/Apia", datetime(2011, 12, 30, 10, tzinfo=UTC)),  # by a day
    ("Australia/Lord_Howe", datetime(2026, 4, 4, 15, tzinfo=UTC)),  # by half an hour
    ("Australia/Lord_Howe", datetime(2026, 10, 3, 15, 30, tzinfo=UTC)),
    ("Pacific/Chatham", datetime(2026, 4, 4, 14, tzinfo=UTC)),  # at 03:45
    ("Pacific/Chatham", datetime(2026, 9, 26, 14, tzinfo=UTC)),
]
EXPRESSIONS = st.tuples(
    st.sampled_from(["", "0 ", "15,45 "]),
    st.sampled_from(["0", "30", "0,30", "15,45", "*/20", "59"]),
    st.sampled_from(["*", "0", "1", "2", "3", "23", "0-3", "2,3", "*/2"]),
    st.sampled_from(["* * *", "* * 0", "* * 6,0", "*/2 * *"]),
).map(lambda fields: "{}{} {} {}".format(*fields))
INTERVALS = st.integers(600_000, 9_000_000).map(lambda ms: timedelta(milliseconds=ms))
#: The distance from the clock change. Multiples of 15 minutes often coincide with ticks.
OFFSETS = st.one_of(
    st.integers(-16, 16).map(lambda quarters: timedelta(minutes=15 * quarters)),
    st.integers(-14_400_000, 14_400_000).map(lambda ms: timedelta(milliseconds=ms)),
)


@st.composite
def cases(draw):
    """Return the options of a schedule, and the start and the end of a period."""
    zone, change = draw(st.sampled_from(CHANGES))
    crons = st.fixed_dictionaries({"cron": EXPRESSIONS, "tz": st.just(zone)})
    options = draw(st.one_of(crons, st.fixed_dictionaries({"every": INTERVALS})))
    times = st.lists(OFFSETS.map(change.__add__), min_size=2, max_size=2).map(sorted)
    for name, bound in zip(("start", "end"), draw(times), strict=True):
        if draw(st.booleans()):
            options[name] = bound
    return options, draw(times)


@pytest.mark.long
@settings(max_examples=150, deadline=None)
@given(cases(), st.booleans())
@example(({"cron": "0 */20 0 * * 0", "tz": "America/Santiago"}, [SKIPPED_MIDNIGHT] * 2), True)
def test_backfill_has_the_ticks_of_the_running_schedule(case, is_declared):
    options, (start, end) = case
    broker = Broker("q.db")
    ticks = []
    job = broker.job(lambda: ticks.append(current_job().scheduled_at), name="tick", concurrency=1)
    with Sandbox(start - timedelta(hours=3)) as sandbox:
        if is_declared:
            broker.schedule(name="s", **options)(job)
        else:
            broker.jobs.set_schedule("s", job, **options)
        with broker:
            sandbox.advance(end + timedelta(minutes=1))
            expected = [tick for tick in ticks if start <= tick <= end]
            ticks.clear()
            handles = broker.jobs.backfill_schedule("s", start, end)
            sandbox.run_until_idle()
    assert ticks == expected
    assert len(handles) == len(expected)
