"""The environment with Streamlit and PyInstaller, which `.ci/run embedding` installs."""

import os

import pytest

TOOLS = os.environ.get("EMBEDQ_TEST_EMBEDDING")
PYTHON = f"{TOOLS}/bin/python"
MARKS = [
    pytest.mark.slow,
    pytest.mark.skipif(not TOOLS, reason="only on the embedding stage; run `.ci/run embedding`"),
]
