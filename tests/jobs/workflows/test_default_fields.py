"""A field that only has its default does not change the digest of a gather's calls."""

import dataclasses
from collections.abc import Sequence
from decimal import Decimal
from typing import NamedTuple

import msgspec
import pydantic
import pytest

from embedq import JobFailed, gather
from embedq.jobs.workflows import workflow

KINDS = ["struct", "array", "model", "dataclass", "tuple"]
FIELDS = {"text": (str, ...), "size": (int, 0)}


def record(kind, fields):
    specs = [(name, *(each[:1] if each[1] is ... else each)) for name, each in fields.items()]
    if kind == "model":
        return pydantic.create_model("Chunk", **fields)
    if kind == "dataclass":
        return dataclasses.make_dataclass("Chunk", specs)
    if kind != "tuple":
        return msgspec.defstruct("Chunk", specs, array_like=kind == "array", rename="upper")
    defaults = {name: each[1] for name, each in fields.items() if each[1] is not ...}
    source = "".join(
        f"    {name}: object{f' = {defaults[name]!r}' if name in defaults else ''}\n"
        for name in fields
    )
    namespace = {"NamedTuple": NamedTuple}
    exec(f"class Chunk(NamedTuple):\n{source}", namespace)
    return namespace["Chunk"]


def embed(chunks):
    return len(chunks)


def ingest():
    return gather("embed", [DEPLOYED["embed"].call({"a": [DEPLOYED["chunk"]]})])


DEPLOYED = {}


@pytest.fixture
def redeploy(app, box, monkeypatch):
    """Suspends a parent, replaces the class of its child's argument, and resumes it."""

    def deploy(cls, values):
        monkeypatch.setattr(embed, "__annotations__", {"chunks": dict[str, list[cls]]})
        DEPLOYED.update(embed=app.job(embed, queue="children"), chunk=cls(text="a", **values))

    def run(before, after, **values):
        deploy(before, {})
        app.queue("children").pause()
        handle = app.job(ingest).enqueue()
        box.run_until_idle()
        deploy(after, values)
        app.queue("children").resume()
        return handle.result()

    return run


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("has_second_digest", [True, False])
def test_class_can_gain_an_optional_field(redeploy, monkeypatch, kind, has_second_digest):
    if not has_second_digest:  # as in the stored data of 0.10.0
        monkeypatch.setattr(workflow, "digest_to_store", lambda digest, *_: digest)
    assert redeploy(record(kind, FIELDS), record(kind, FIELDS | {"lang": (str, "en")})) == [1]


@pytest.mark.parametrize("kind", ["struct", "model", "dataclass"])
@pytest.mark.parametrize("field", [(float, 0), (Decimal, 0), (Sequence[str], ())], ids=repr)
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_default_can_have_another_type_than_its_field(redeploy, kind, field):
    assert redeploy(record(kind, FIELDS), record(kind, FIELDS | {"extra": field})) == [1]


def test_field_can_precede_another_default_in_the_data_of_0_10_0(redeploy, monkeypatch):
    monkeypatch.setattr(workflow, "digest_to_store", lambda digest, *_: digest)
    fields = {"text": (str, ...), "lang": (str, "en"), "size": (int, 0)}
    assert redeploy(record("model", FIELDS), record("model", fields)) == [1]


@pytest.mark.parametrize("kind", KINDS[:-1])
def test_class_can_lose_an_optional_field(redeploy, kind):
    assert redeploy(record(kind, FIELDS | {"lang": (str, "en")}), record(kind, FIELDS)) == [1]


@pytest.mark.parametrize("kind", KINDS)
def test_new_field_with_another_value_is_another_call(redeploy, kind):
    with pytest.raises(JobFailed, match="calls with other arguments"):
        redeploy(record(kind, FIELDS), record(kind, FIELDS | {"lang": (str, "en")}), lang="de")
