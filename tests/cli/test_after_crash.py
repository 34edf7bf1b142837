"""Commands that open the database after its host was killed."""

import pytest

from tests.cli.conftest import Command
from tests.reliability.prefetch_crashes import FATAL, crash


@pytest.mark.slow
def test_get_does_not_repeat_prefetched_messages_that_were_handled(path):
    crash(path)
    assert Command(path).ok("get", "numbers", "--timeout", "10") == str(FATAL)
