"""The size and the logging of the model tests. Importing `silence` applies it to a module."""

import logging
import os

import pytest
from hypothesis import settings

#: By default, planted faults are reached by fixed scenarios. The long run searches for them.
LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))
RUNS = settings(max_examples=100 if LONG else 25, stateful_step_count=50)


@pytest.fixture(autouse=True)
def silence():
    """Keep pytest from capturing thousands of dead-letter warnings."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)
