"""Which calls a client refuses to send to an older host."""

import msgspec
import pytest

from embedq.broker.dead_letters import DeadLetterFilter
from embedq.broker.features import Feature
from embedq.errors import InvalidPayload, UnsupportedOption
from embedq.ipc import protocol
from embedq.ipc.client.negotiation import feature_error
from embedq.ipc.rpc import encode_arguments


def redrive(**fields):
    arguments = encode_arguments("redrive", "q", DeadLetterFilter(**fields), "test")
    return protocol.Call(1, "redrive", msgspec.Raw(arguments))


@pytest.mark.parametrize(
    ("fields", "feature"),
    [
        ({"until_ms": 0}, Feature.DEAD_LETTERS_UNTIL),
        ({"reopen": ("wait",)}, Feature.REOPENING),
        ({"repeat": ("step",)}, Feature.REPEATED_STEPS),
    ],
)
def test_field_requires_its_feature_only_if_it_is_set(fields, feature):
    others = frozenset(Feature) - {feature}
    error = feature_error(redrive(**fields), others)
    assert isinstance(error, UnsupportedOption)
    assert error.details == {"feature": feature.name.lower()}
    assert feature_error(redrive(**fields), frozenset({feature})) is None
    assert feature_error(redrive(limit=1), others) is None


def test_invalid_arguments_fail_the_call_instead_of_the_connection():
    assert isinstance(feature_error(redrive(limit="many"), frozenset()), InvalidPayload)
