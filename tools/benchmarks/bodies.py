"""`put_many` of an order with 20 lines as a typed body, compared with the same data as a dict."""

from dataclasses import asdict, dataclass
from functools import partial
from typing import Annotated

from pydantic import AfterValidator, BaseModel

from benchmarks.measure import Case, Run, rate
from embedq import Broker

BATCH = 100


@dataclass
class _Line:
    sku: str
    quantity: int
    price: float


@dataclass
class _Order:
    number: int
    customer: str
    lines: list[_Line]


class _LineModel(BaseModel):
    sku: str
    quantity: int
    price: float


class _OrderModel(BaseModel):
    number: int
    customer: str
    lines: list[_LineModel]


class _ValidatedOrder(_OrderModel):
    customer: Annotated[str, AfterValidator(str.lower)]


def put_many(body: object, run: Run) -> float:
    """Put batches into a queue that has the type of `body`."""
    with Broker(run.path) as broker:
        queue = broker.queue("orders", type(body))
        return BATCH * rate(partial(queue.put_many, [body] * BATCH), run.count(100))


_ORDER = _Order(1, "ann@example.org", [_Line(f"SKU-{n:05}", n + 1, n + 0.99) for n in range(20)])
_TYPED = {
    "dataclass": _ORDER,
    "pydantic model": _OrderModel(**asdict(_ORDER)),
    "model with a validator": _ValidatedOrder(**asdict(_ORDER)),
}

CASES: dict[str, Case] = {
    "dict": partial(put_many, asdict(_ORDER)),
    **{name: partial(put_many, body) for name, body in _TYPED.items()},
}
RATIOS = [(name, "dict") for name in CASES if name != "dict"]
