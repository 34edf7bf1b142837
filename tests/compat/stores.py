"""The combinations of a release and a store, as parameters of the compatibility tests."""

import pytest

from embedq.storage import schema
from tests.released import VERSIONS, format_of, since

POSTGRES_RELEASES = since("0.4.0")
#: The last release whose host accepted the workers of earlier releases.
LAST_MIXED_HOST = "0.10.0"
#: The releases whose databases the current code migrates.
WITH_OLDER_FORMAT = [each for each in VERSIONS if format_of(each) < schema.VERSION]


def stores_of(versions):
    """Return a pair for each of the releases and each store that it supports."""
    return [
        pytest.param(each, store, marks=[pytest.mark.system] if store == "postgres" else [])
        for each in versions
        for store in (("sqlite", "postgres") if each in POSTGRES_RELEASES else ("sqlite",))
    ]


def stores_since(version):
    """Return a pair for each release from `version` on and each store that it supports."""
    return stores_of(since(version))


def with_current_format():
    """Return the releases that write the current format, as parameters."""
    skip = pytest.mark.skip(reason="only on a version whose format has been released")
    versions = [each for each in VERSIONS if each not in WITH_OLDER_FORMAT]
    return versions or [pytest.param(VERSIONS[0], marks=skip)]
