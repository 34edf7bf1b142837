"""Detection of the features of a client's host."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from embedq.broker.features import FEATURES_OF_0_2_0, Feature, unsupported
from embedq.errors import InvalidPayload, UnsupportedOption
from embedq.ipc import protocol
from embedq.ipc.rpc import method_specs

#: Distinguishes the two releases that announce no features. Both reject this call without waiting
#: for a thread: 0.1.0 for its unknown method, and 0.2.0 for its missing arguments.
PROBE: Final = protocol.Call(0, "wait_idle", msgspec.Raw(msgspec.msgpack.encode([])))


def host_features(
    welcome: protocol.Welcome, responses: Iterable[protocol.Response]
) -> frozenset[Feature] | None:
    """Return the host's features, or None if the response to `PROBE` is still needed."""
    if welcome.features is not None:
        return frozenset(feature for feature in Feature if feature.name in welcome.features)
    for response in responses:
        if isinstance(response, protocol.ErrorResponse) and response.n == PROBE.n:
            return FEATURES_OF_0_2_0 if response.code == InvalidPayload.code else frozenset()
    return None


def feature_error(
    request: protocol.Request, features: frozenset[Feature]
) -> UnsupportedOption | None:
    """Return the error for a call that needs a feature other than `features`, or else None."""
    if not isinstance(request, protocol.Call):
        return None
    spec = method_specs().get(request.verb)
    feature = None if spec is None else spec.feature
    if request.verb == protocol.PUT_BATCHES:
        feature = Feature.MULTI_QUEUE_PUT
    return None if feature is None or feature in features else unsupported(feature)
