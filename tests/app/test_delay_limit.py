"""An error for a time that is too far ahead names the limit, and the unit only for a number."""

from datetime import UTC, datetime, timedelta

import pytest

from embedq import Broker, InvalidOption
from embedq.limits import Limits

FAR = timedelta(days=366)
NEXT_YEAR = datetime.now(UTC) + FAR
CASES = {
    "at-datetime": NEXT_YEAR,
    "at-number": NEXT_YEAR.timestamp(),
    **{
        f"{option}-{kind}": value
        for option in ("delay", "ttl", "nack")
        for kind, value in [("timedelta", FAR), ("text", "366d"), ("number", FAR.total_seconds())]
    },
}


def call(broker, option, value):
    queue = broker.queue("q")
    if option == "nack":
        queue.put(1)
        queue.get(30).nack(delay=value)
    elif option == "at":
        broker.job(lambda: None, name="j").using(at=value).enqueue()
    else:
        queue.put(1, **{option: value})


@pytest.mark.parametrize("case", CASES)
def test_hint_names_the_limit(broker, case):
    option, kind = case.split("-")
    with pytest.raises(InvalidOption) as caught:
        call(broker, option, CASES[case])
    assert "delay_max_s" in caught.value.hint
    assert ("unit" in caught.value.hint) == (kind == "number")


@pytest.mark.parametrize("role", ["host", "client"])
def test_hint_can_be_followed(location, role):
    limits = Limits(delay_max_s=2 * FAR.total_seconds())
    with Broker(location, limits=limits, durability="normal") as host:
        broker = host if role == "host" else Broker(location, role="client", limits=limits)
        try:
            broker.queue("q").put(1, at=NEXT_YEAR)
            broker.queue("q").put(1)
            broker.queue("q").get(30).nack(delay=FAR)
            assert host.queue("q").stats().length == 2
        finally:
            broker.stop()
