"""Generated types and bodies: `put` refuses a body exactly if a loss was planted in it."""

import dataclasses
import gc
import random
import sys
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from embedq import InvalidPayload
from embedq.app.body_check import body_check
from embedq.payload import JSON, encode
from embedq.serialization.loss_screen import Verdict

TOKYO = ZoneInfo("Asia/Tokyo")
#: Enough bodies for the screen to use its checks of long columns.
MANY = 64
#: Values with their JSON form.
SCALARS = [
    (7, 7),
    (1.5, 1.5),
    (True, True),
    ("é", "é"),
    (Decimal("1.10"), "1.10"),
    (UUID(int=7), "00000000-0000-0000-0000-000000000007"),
    (date(2027, 1, 5), "2027-01-05"),
    (datetime(2027, 1, 5, tzinfo=TOKYO), "2027-01-05T00:00:00+09:00"),
    (time(9, tzinfo=UTC), "09:00:00Z"),
    (timedelta(days=1), "P1D"),
]


class Case(NamedTuple):
    annotation: Any
    sent: Any
    #: What a consumer with that annotation receives, unless a loss was planted.
    received: Any


class Generator:
    """Makes one body for one library, with at most one loss."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.library = self.random.choice(["dataclass", "struct", "model"])
        self.loss = None

    def plants(self, loss):
        if self.loss is None and self.random.random() < 0.2:
            self.loss = loss
            return True
        return False

    def typed(self, depth):
        leaves = [self.scalar, self.untyped]
        nodes = [self.record, self.record, self.array, self.mapping, self.typed_dict]
        case = self.random.choice(nodes + leaves[1:] if depth else leaves)(depth)
        if case.annotation is not Any and self.random.random() < 0.2:
            return case._replace(annotation=case.annotation | None)
        return case

    def scalar(self, _depth):
        value = self.random.choice([b"x", *(value for value, _ in SCALARS)])
        if type(value) is time and self.plants("zone"):
            return Case(time, time(9, tzinfo=TOKYO), None)
        if type(value) is str and self.plants("bytes"):
            return Case(str, b"x", None)
        return Case(type(value), value, value)

    def untyped(self, depth):
        if not depth:
            if self.plants(loss := self.random.choice(["bytes", "zone"])):
                return Case(Any, b"x" if loss == "bytes" else time(9, tzinfo=TOKYO), None)
            return Case(Any, *self.random.choice([(None, None), *SCALARS]))
        _, sent, received = zip(*(self.untyped(depth - 1) for _ in range(2)), strict=True)
        if (cls := self.random.choice([list, tuple, dict, "record"])) in (list, tuple):
            return Case(Any, cls(sent), list(received))
        fields = dict(zip("ab", received, strict=True))
        if cls == "record":
            return Case(Any, self.instance(self.define({"a": Any, "b": Any}), sent), fields)
        key = self.random.choice([7, UUID(int=7)]) if self.plants("key") else "b"
        return Case(Any, dict(zip(("a", key), sent, strict=True)), fields)

    def array(self, depth):
        first = self.typed(depth - 1)
        cls = self.random.choice([list, tuple])
        if self.random.random() < 0.5:
            return Case(list[first.annotation], cls([first.sent] * 2), [first.received] * 2)
        annotations, sent, received = zip(first, self.typed(depth - 1), strict=True)
        return Case(tuple[annotations], cls(sent), received)

    def mapping(self, depth):
        item, key = self.typed(depth - 1), self.random.choice(["a", 7, UUID(int=7)])
        key_type = str if key != "a" and self.plants("key") else type(key)
        return Case(dict[key_type, item.annotation], {key: item.sent}, {key: item.received})

    def typed_dict(self, depth):
        item = self.typed(depth - 1)
        extra = {"extra": 1} if self.plants("field") else {}
        annotation = TypedDict("Row", {"a": item.annotation})  # noqa: UP013
        return Case(annotation, {"a": item.sent, **extra}, {"a": item.received})

    def record(self, depth):
        cases = [self.typed(depth - 1), self.typed(0)]
        annotations, sent, received = zip(*cases, strict=True)
        cls = self.define(dict(zip("ab", annotations, strict=True)))
        if self.plants("field"):
            return Case(cls, self.instance(self.define({"c": int}, cls), (*sent, 1)), None)
        return Case(cls, self.instance(cls, sent), self.instance(cls, received))

    def define(self, fields, *bases):
        has_hook = self.random.random() < 0.2
        if self.library == "model":
            hook = pydantic.model_validator(mode="after")(lambda self: self)
            return pydantic.create_model(
                "Record",
                __base__=bases or None,
                __validators__={"hook": hook} if has_hook else {},
                **{name: (annotation, ...) for name, annotation in fields.items()},
            )
        make = dataclasses.make_dataclass
        if self.library == "struct":
            make, bases = msgspec.defstruct, bases or (msgspec.Struct,)
        namespace = {"__post_init__": lambda _: None} if has_hook else {}
        return make("Record", list(fields.items()), bases=bases, namespace=namespace)

    def instance(self, cls, values):
        return getattr(cls, "model_construct", cls)(**dict(zip("abc", values, strict=False)))

    def body(self):
        """The body is a list, because a subclass is a loss only inside a body."""
        depth = self.random.randrange(4)
        if self.random.random() < 0.2:
            _, sent, received = self.untyped(depth)
            return Case(self.random.choice([None, list]), [sent], [received])
        case = self.typed(depth)
        return Case(list[case.annotation], [case.sent], [case.received])


REASONS = {"bytes": "as text", "zone": "time zone", "key": "key would", "field": "would be lost"}


def check(broker, case, loss):
    annotation, sent, received = case
    queue = broker.queue("q", annotation)
    if loss is not None:
        for put, body in ((queue.put, sent), (queue.put_many, [sent, sent])):
            with pytest.raises(InvalidPayload, match=REASONS[loss]):
                put(body)
        assert body_check(annotation, list).assess([sent] * MANY) is not Verdict.CLEAR
        return
    queue.put(sent)
    queue.put_many([sent, sent])
    assert [each.body for each in queue.get_many(9, auto_ack=True)] == [received] * 3
    # The full comparison agrees with the screen, which usually makes it unnecessary.
    data = encode(sent)[1]
    assert body_check(annotation, list).verify(sent, JSON, data, Verdict.UNKNOWN) == data


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("first_seed", range(0, 1000, 250))
def test_body_is_refused_exactly_if_it_would_lose_data(broker, first_seed):
    outcomes = set()
    for seed in range(first_seed, first_seed + 250):
        generator = Generator(seed)
        case = generator.body()
        outcomes.add(generator.loss)
        try:
            check(broker, case, generator.loss)
        except BaseException as error:
            error.add_note(f"seed {seed}, planted loss {generator.loss}: {case}")
            raise
    assert outcomes == {None, *REASONS}


@dataclasses.dataclass
class Line:
    sku: str


class Text(str):
    __slots__ = ()


@pytest.mark.parametrize(
    ("annotation", "good", "bad", "loss"),
    [
        (dict, {"sku": "a"}, {"sku": b"a"}, "bytes"),
        (dict, {"sku": Decimal("sNaN")}, {"sku": [bytearray(1)]}, "bytes"),
        (dict, {Text("sku"): 1}, {"sku": 1, 7: 1}, "key"),
        (dict, vars(Line("a")), {7: 1}, "key"),
        (dict, {}, vars(Line(b"a")), "bytes"),
        (Line, Line("a"), Line(time(9, tzinfo=TOKYO)), "zone"),
    ],
)
def test_one_loss_among_many_bodies_is_refused(broker, annotation, good, bad, loss):
    queue = broker.queue("q", list[annotation])
    for index in (1, 127, 128, 299):
        bodies = [[good, bad if each == index else good] for each in range(300)]
        with pytest.raises(InvalidPayload, match=rf"{REASONS[loss]}.*number {index + 1}\)"):
            queue.put_many(bodies)
    queue.put_many([[good, good]] * 300)
    assert len(queue.get_many(999, auto_ack=True)) == 300


@pytest.mark.skipif(
    getattr(sys, "_is_gil_enabled", lambda: True)(), reason="only on free-threaded Python"
)
def test_check_of_many_dicts_does_not_pause_other_threads(broker, monkeypatch):
    monkeypatch.delattr(gc, "get_referents")  # it stops every thread
    assert len(broker.queue("q").put_many([{"sku": "a"}] * MANY)) == MANY
