"""Every accepted value is read back equal, with its types. A failure names its seed."""

import json
from typing import Any

import pytest

from embedq import InvalidPayload
from embedq.jobs.encoding.codec import CallCodec, parse_call
from embedq.jobs.encoding.lost_classes import _warned
from embedq.jobs.encoding.results import decode_result, encode_result, is_mismatch
from embedq.jobs.encoding.step_codecs import step_codec
from embedq.jobs.encoding.values import UNTYPED, result_codec
from embedq.support.stored_result import plain_json
from tests.jobs.encoding.generated_values import Generator, exact_form

CASES = 400
BLOCKS = [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 6))]
pytestmark = [
    pytest.mark.parametrize("block", BLOCKS),
    pytest.mark.filterwarnings("ignore:Pydantic serializer warnings"),
]


def cases(block, *, classes):
    for seed in range(block * CASES, (block + 1) * CASES):
        yield f"seed {seed}", *Generator(seed, classes=classes).case()


def annotated(annotation):
    def function(value): ...

    function.__annotations__ = {"value": annotation, "return": annotation}
    return function


def unique_keys(pairs):
    assert len(dict(pairs)) == len(pairs)


def test_result_of_standard_types_is_always_read_back(block):
    for seed, annotation, value in cases(block, classes=False):
        expected = exact_form(value)
        for function in (annotated(Any), annotated(annotation)):
            codec = result_codec(function, is_job=True)
            data = encode_result(codec, value, seed)
            for reader in (codec, UNTYPED):  # with and without the job's declaration
                assert exact_form(decode_result(reader, data, seed, str)) == expected, seed
            step = step_codec(function)
            assert exact_form(step.decode(step.encode_result(value, seed), seed)) == expected, seed
            json.loads(plain_json(data), object_pairs_hook=unique_keys)
            assert not is_mismatch(data), seed
            assert not set(data) & {0, 0x1F}, seed  # they separate results from other data
        assert exact_form(value) == expected, seed


def test_result_with_classes_is_read_back_or_reported(block):
    accepted = 0
    for seed, annotation, value in cases(block, classes=True):
        _warned.clear()
        codec = result_codec(annotated(annotation), is_job=True)
        data = encode_result(codec, value, seed)
        try:
            received = decode_result(codec, data, seed, str)
        except InvalidPayload:
            assert is_mismatch(data), seed
            continue
        if not _warned:  # otherwise the annotation does not name the class of a record
            assert exact_form(received) == exact_form(value), seed
            accepted += 1
    assert accepted > CASES * 0.7


def test_argument_is_received_or_refused(block):
    accepted = 0
    for seed, annotation, value in cases(block, classes=True):
        codec = CallCodec(seed, annotated(annotation), None)
        try:
            body = codec.encode([value], {})
        except InvalidPayload:
            continue
        ([received], _) = codec.decode(parse_call(body))
        if not has_converted_tuple(value, received):
            assert exact_form(received) == exact_form(value), seed
            accepted += 1
    assert accepted > CASES * 0.3


def has_converted_tuple(sent, received):
    """A tuple in an argument arrives as a list where its annotation specifies a list."""
    return repr(exact_form(sent)).count("'tuple'") > repr(exact_form(received)).count("'tuple'")
