"""Frameworks such as FastAPI and pydantic evaluate the annotations of public classes."""

import inspect
from typing import get_type_hints

import pytest

from embedq import Broker, Job, JobCall, Queue
from embedq.app.group import Group


@pytest.mark.parametrize("cls", [Broker, Queue, Group, Job, JobCall])
def test_annotations_can_be_evaluated(cls):
    # Each call raises NameError for a name that is defined only under TYPE_CHECKING.
    hints = get_type_hints(cls) | get_type_hints(cls.__init__)
    signature = inspect.signature(cls, eval_str=True)
    assert set(signature.parameters) <= set(hints)
