"""How a queue's type decides which bodies `put` accepts."""

from datetime import date
from typing import Any

import pytest

from embedq import InvalidPayload


@pytest.mark.parametrize("item", [dict, dict[str, Any], dict[str, object]], ids=str)
def test_container_without_value_types_delivers_json_values(broker, item):
    queue = broker.queue("events", list[item])
    queue.put([{"on": date(2026, 1, 2)}])
    assert queue.get(0).body == [{"on": "2026-01-02"}]
    with pytest.raises(InvalidPayload):
        queue.put([{1: 2}])
