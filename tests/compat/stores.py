"""The combinations of a release and a store, as parameters of the compatibility tests."""

import pytest

from tests.released import since

POSTGRES_RELEASES = since("0.4.0")


def stores_since(version):
    """Return a pair for each release from `version` on and each store that it supports."""
    postgres = [each for each in since(version) if each in POSTGRES_RELEASES]
    return [
        *((each, "sqlite") for each in since(version)),
        *(pytest.param(each, "postgres", marks=pytest.mark.system) for each in postgres),
    ]
