"""A datetime argument or result arrives in its zone, also in constructors and validators."""

from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
import pytz
from dateutil import tz
from typing_extensions import TypeAliasType

import embedq
from embedq import Broker, InvalidPayload, JobFailed
from embedq.jobs.workflows.call_digest import digest_calls
from tests.jobs.encoding.generated_values import BERLIN, START, Seasonal
from tests.processes import TIMEOUT_S

if TYPE_CHECKING:
    import datetime as dt  # noqa: F401

WEEK_LATER = "2027-04-01T09:00:00+02:00"
OBSERVED = []


@dataclass(frozen=True, slots=True)
class Meeting:
    at: datetime


class Booking(pydantic.BaseModel, frozen=True):
    at: pydantic.AwareDatetime = pydantic.Field(alias="At")
    note: str = ""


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
    app.queue("remind").dead.redrive(all=True)
    embedq_sandbox.run_until_idle()
    assert seen == [WEEK_LATER] * 3


def test_zones_of_pytz_and_dateutil_arrive_as_zoneinfo(app):
    job, wall = echo_job(app, datetime), datetime.fromisoformat("2027-10-31T02:30")
    for value in (
        pytz.timezone("Europe/Berlin").localize(wall, is_dst=False),
        wall.replace(tzinfo=tz.gettz("Europe/Berlin"), fold=1),
    ):
        received = job.enqueue(value).result()
        assert (received.tzinfo, received.isoformat()) == (BERLIN, value.isoformat())


def test_local_zone_of_dateutil_arrives_as_zoneinfo(app, monkeypatch):
    local = tz.tzlocal()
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


def test_zone_that_a_validator_has_chosen_is_kept_although_the_offset_is_the_same(app):
    class InUTC(pydantic.BaseModel):
        at: Annotated[datetime, pydantic.AfterValidator(lambda at: at.astimezone(UTC))]

    sent = {"at": START.replace(tzinfo=ZoneInfo("Europe/London"))}

    @app.job
    def convert(value: InUTC) -> InUTC:
        assert value.at.tzinfo is UTC
        return sent

    assert convert.enqueue(sent).result().at.tzinfo is UTC


def test_time_keeps_its_named_zone(app):
    assert echo_job(app, time).enqueue(START.timetz()).result().tzinfo is BERLIN


def observe(at):
    """Record what a constructor or a validator receives."""
    OBSERVED.append(week_later(at))
    return at


Observed = Annotated[datetime, pydantic.AfterValidator(observe)]


@dataclass
class Week:
    start: datetime
    end: datetime = field(init=False)

    def __post_init__(self):
        self.end = observe(self.start) + timedelta(days=7)


class Renamed(msgspec.Struct, rename="camel", frozen=True):
    starts_at: datetime

    def __post_init__(self):
        observe(self.starts_at)


class Packed(Renamed, array_like=True, tag=True, frozen=True):
    pass


class Trial(pydantic.BaseModel):
    start: pydantic.AwareDatetime = pydantic.Field(alias="Start")
    end: datetime | None = None

    def model_post_init(self, _context):
        self.end = observe(self.start) + timedelta(days=7)


class Strict(pydantic.BaseModel, strict=True):
    at: Observed
    days: tuple[date, ...] = (date(2027, 1, 5),)
    due: dict[int, int | date] = {7: date(2027, 1, 5)}


class Listed(pydantic.RootModel[dict[int, list[Observed]]]):
    pass


Weeks = TypeAliasType("Weeks", "Week | list[Weeks]")


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Week, Week(START)),
        ("Week | dt.date | None", Week(START)),
        (dict[int, tuple[str, Week]], {7: (START.isoformat(), Week(START))}),
        (Renamed, Renamed(START)),
        (frozenset[Renamed], frozenset({Renamed(START)})),
        (Packed, Packed(START)),
        (Trial, Trial(Start=START)),
        (Booking | Trial, Trial(Start=START)),
        (Strict, Strict(at=START)),
        (Listed, Listed({1: [START]})),
        (Weeks, [[Week(START)]]),
    ],
)
def test_constructors_and_validators_see_the_zone(app, annotation, value):
    OBSERVED.clear()
    received = echo_job(app, annotation).enqueue(value).result()
    assert set(OBSERVED) == {WEEK_LATER}
    assert received == value


@pytest.mark.parametrize(
    ("kind", "item"), [(float | Decimal, Decimal("1.10")), (list[int] | tuple[str, ...], ("1",))]
)
def test_strict_model_with_a_zone_keeps_the_member_of_a_union(app, kind, item):
    class Offer(pydantic.BaseModel, strict=True):
        at: datetime
        item: kind

    value = Offer(at=START, item=item)
    assert repr(echo_job(app, Offer).enqueue(value).result()) == repr(value)


def test_validator_that_expects_text_still_receives_it(app):
    class Parsed(pydantic.BaseModel):
        at: Annotated[datetime, pydantic.BeforeValidator(datetime.fromisoformat)]

    received = echo_job(app, Parsed).enqueue(Parsed.model_construct(at=START)).result()
    assert week_later(received.at) == WEEK_LATER


def test_zone_of_a_field_with_a_custom_json_form_is_kept(app):
    class Labelled(pydantic.BaseModel):
        other: Observed
        at: Annotated[
            datetime,
            pydantic.PlainSerializer(lambda at: [at.isoformat()]),
            pydantic.BeforeValidator(lambda at: at[0] if isinstance(at, list) else at),
        ]

    OBSERVED.clear()
    received = echo_job(app, Labelled).enqueue(Labelled(at=START, other=START)).result()
    assert {week_later(received.at), *OBSERVED} == {WEEK_LATER}


def test_other_changes_of_a_value_with_a_zone_are_refused(app):
    @dataclass(frozen=True)
    class InRoom(Meeting):
        room: str

    with pytest.raises(InvalidPayload, match="would be lost"):
        echo_job(app, Meeting).enqueue(InRoom(START, "A"))


def test_hint_does_not_ask_for_a_zone_if_another_field_would_change(app):
    class Invoice(pydantic.BaseModel):
        at: datetime
        due: date | str

    with pytest.raises(InvalidPayload, match="date would arrive as str") as raised:
        echo_job(app, Invoice | Booking).enqueue(Invoice(at=START, due=START.date()))
    assert "actual type" in raised.value.hint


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
