"""The versions of zbuspy to test. EMBEDQ_ZBUSPY is the directory of version 1.0."""

import os

import pytest

_OLDER = os.environ.get("EMBEDQ_ZBUSPY")
_SKIP = pytest.mark.skipif(not _OLDER, reason="set EMBEDQ_ZBUSPY; see `dev.py older-client`")
#: Values of PYTHONPATH. The case exists without the variable, so that every tier collects it.
FOLDERS = [
    pytest.param("", id="installed"),
    pytest.param(_OLDER, id="1.0", marks=[pytest.mark.system, _SKIP]),
]
