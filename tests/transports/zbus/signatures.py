"""Sign zbus requests, and read whether the listener accepts them."""

from __future__ import annotations

import hashlib
import hmac
import json

from tests.transports.zbus.clients import Ws
from tests.transports.zbus.vectors import API_KEY, SECRET


def signed(message, key: str = API_KEY, secret: str = SECRET):
    """Sign the whole message as compact JSON with sorted keys, like the 2018 clients."""
    message["headers"]["apiKey"] = key
    text = json.dumps(message, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    mac = hmac.new(secret.encode(), text.encode(), hashlib.sha256)
    message["headers"]["signature"] = mac.hexdigest()
    return message


def response_status(client: Ws, message) -> int:
    client.send_json(message)
    return client.next()["status"]
