"""A datetime argument or result arrives in its zone, and a time does too or is refused."""

from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, tzinfo
from typing import TYPE_CHECKING, Annotated

import pydantic
import pytest

import embedq
from embedq import Broker, InvalidPayload, JobFailed
from embedq.jobs.workflows.call_digest import digest_calls
from tests.jobs.generated_values import BERLIN
from tests.processes import TIMEOUT_S

if TYPE_CHECKING:
    import datetime as dt  # noqa: F401

#: The clocks change within the following week.
START = datetime(2027, 3, 25, 9, tzinfo=BERLIN)
WEEK_LATER = "2027-04-01T09:00:00+02:00"


@dataclass(frozen=True, slots=True)
class Meeting:
    at: datetime


class Booking(pydantic.BaseModel, frozen=True):
    at: pydantic.AwareDatetime = pydantic.Field(alias="At")
    note: str = ""


class Seasonal(tzinfo):
    def utcoffset(self, value):
        return value and timedelta(hours=value.month // 7)

    def dst(self, _value):
        return None


@pytest.fixture
def app(embedq_sandbox):
    return Broker("app.db")


def week_later(at: datetime) -> str:
    return (at + timedelta(days=7)).isoformat()


def put_call(broker, job, body):
    """Enqueue a call as another producer would."""
    return broker.get_job(broker.queue(job.queue).put(body).id)


def echo_job(app, annotation):
    def echo(value):
        return embedq.step("same", same, value)

    def same(value):
        return value

    echo.__annotations__ = same.__annotations__ = {"value": annotation, "return": annotation}
    return app.job(echo)


@pytest.mark.parametrize(
    ("annotation", "value", "find"),
    [
        (datetime | None, START, lambda value: value),
        ("dt.datetime", START, lambda value: value),
        (list[Meeting], [Meeting(START.astimezone(UTC)), Meeting(START)], lambda x: x[1].at),
        (Meeting, {"at": START}, lambda value: value.at),
        (Booking, Booking(At=START), lambda value: value.at),
        (dict[datetime, int], {START: 1}, min),
        (set[datetime], {START, datetime(2028, 1, 1, tzinfo=UTC)}, min),
    ],
)
def test_datetime_keeps_its_zone_in_an_argument_a_step_and_a_result(app, annotation, value, find):
    job = echo_job(app, annotation)
    for handle in (job.enqueue(value), job.using(timeout=5).enqueue(value=value)):
        assert week_later(find(handle.result())) == WEEK_LATER


def test_unset_fields_of_a_model_with_a_zone_remain_unset(app):
    assert echo_job(app, Booking).enqueue(Booking(At=START)).result().model_fields_set == {"at"}


def test_zone_survives_a_schedule_a_continuation_and_a_redrive(app, embedq_sandbox):
    seen = []

    @app.job(name="remind")
    def remind(at: datetime, left: int):
        seen.append(week_later(at))
        if len(seen) == 1:
            raise embedq.Reject
        if left:
            embedq.continue_as(remind.call(at, left - 1))

    app.jobs.set_schedule("remind", remind, every="1h", args=[START, 1])
    embedq_sandbox.advance("1h")
    app.queue("remind").dead.redrive()
    embedq_sandbox.run_until_idle()
    assert seen == [WEEK_LATER] * 3


def test_zones_of_pytz_and_dateutil_arrive_as_zoneinfo(app):
    pytz, tz = pytest.importorskip("pytz"), pytest.importorskip("dateutil.tz")
    job, wall = echo_job(app, datetime), datetime.fromisoformat("2027-10-31T02:30")
    for value in (
        pytz.timezone("Europe/Berlin").localize(wall, is_dst=False),
        wall.replace(tzinfo=tz.gettz("Europe/Berlin"), fold=1),
    ):
        received = job.enqueue(value).result()
        assert (received.tzinfo, received.isoformat()) == (BERLIN, value.isoformat())


def test_local_zone_of_dateutil_arrives_as_zoneinfo(app, monkeypatch):
    local = pytest.importorskip("dateutil.tz").tzlocal()
    monkeypatch.setenv("TZ", "Europe/Berlin")
    monkeypatch.setattr(type(local), "utcoffset", lambda _, at: at and timedelta(hours=1))
    assert app.job(week_later).enqueue(START.replace(tzinfo=local)).result() == WEEK_LATER


@pytest.mark.parametrize("annotation", [datetime, object])
def test_zone_without_a_key_is_refused_as_an_argument_and_an_offset_in_a_result(app, annotation):
    def result() -> annotation:
        return value

    value = START.replace(tzinfo=Seasonal())
    with pytest.raises(InvalidPayload, match="no IANA key"):
        app.job(week_later).enqueue(value)
    assert app.job(result).enqueue().result().isoformat() == value.isoformat()


def test_zone_that_a_validator_has_chosen_is_kept(app):
    class InUTC(pydantic.BaseModel):
        at: Annotated[datetime, pydantic.AfterValidator(lambda at: at.astimezone(UTC))]

    received = echo_job(app, InUTC).enqueue({"at": START}).result()
    assert received.at.isoformat() == "2027-03-25T08:00:00+00:00"


def test_time_with_a_named_zone_is_refused_as_an_argument_and_kept_as_a_result(app):
    def opening() -> time:
        return START.timetz()

    with pytest.raises(InvalidPayload, match="time zone"):
        echo_job(app, time).enqueue(START.timetz())
    assert app.job(opening).enqueue().result().tzinfo is BERLIN


def test_call_of_0_10_0_has_the_same_digest_and_keeps_its_offset(broker):
    job = broker.job(week_later, name="later")
    stored = b'{"job":"later","args":["2027-03-25T09:00:00+01:00"]}'
    assert digest_calls([job.call(START).body]) == digest_calls([stored])
    handle = put_call(broker, job, stored)
    assert handle.result(TIMEOUT_S) == "2027-04-01T09:00:00+01:00"


@pytest.mark.parametrize("node", [b'"Mars/Olympus"', b'"../../etc/passwd"', b"[1e99,null]", b"{}"])
def test_invalid_zone_of_another_producer_fails_the_call_once(broker, node):
    job = broker.job(week_later, name="later")
    body = b'{"job":"later","args":["2027-03-25T09:00:00Z"],"zones":[[0,["datetime",%b,0,0]]]}'
    handle = put_call(broker, job, body % node)
    with pytest.raises(JobFailed, match="InvalidPayload"):
        handle.result(TIMEOUT_S)
    assert handle.status().attempts == 1


def test_zones_of_another_producer_cannot_change_the_type_of_an_argument(broker):
    @broker.job(name="describe")
    def describe(value: list[str]):
        return repr(value)

    body = b'{"job":"describe","args":[["1"]],"zones":[[0,["tuple",[["decimal"],[]]]]]}'
    assert put_call(broker, describe, body).result(TIMEOUT_S) == "['1']"
