"""A fixture that fails a listener test if an event loop of the test process logs an error."""

import traceback
from asyncio import BaseEventLoop
from weakref import WeakSet

import pytest


@pytest.fixture(autouse=True)
def loop_errors():
    """The errors that asyncio has logged, as text. A test removes those that it expects.

    The fixture wraps asyncio's default exception handler, to which the listener loop passes
    unexpected errors. A logging handler could not tell which loop an error belongs to.
    """
    errors, own_loops = [], WeakSet()
    initialize, log = BaseEventLoop.__init__, BaseEventLoop.default_exception_handler

    def record_loop(loop):
        initialize(loop)
        own_loops.add(loop)

    def record_error(loop, context):
        # The garbage collector can finalize an object of an earlier test at any time.
        is_from_finalizer = context.keys() & {"future", "task", "asyncgen"}
        if loop in own_loops or not is_from_finalizer:
            lines = [context["message"], "\n"]
            if "exception" in context:
                lines += traceback.format_exception(context["exception"])
            errors.append("".join(lines))
        log(loop, context)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BaseEventLoop, "__init__", record_loop)
        patch.setattr(BaseEventLoop, "default_exception_handler", record_error)
        yield errors
    if errors:
        summary = (
            "asyncio logged unexpected errors. Fix their cause, or remove them from the "
            "`loop_errors` fixture if the test causes them on purpose."
        )
        pytest.fail("\n".join([summary, *errors]), pytrace=False)
