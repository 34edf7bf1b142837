"""A WSGI application that puts messages in its requests and handles them in the background.

Run `gunicorn --workers 3 shop:app` in this folder; gunicorn.conf.py starts and stops the broker in
each worker. Put a message with `curl -X PUT http://127.0.0.1:8000/mails/ann`.
"""

import os
from collections.abc import Callable, Iterable
from typing import Any

from embedq import Broker

broker = Broker(os.environ.get("EMBEDQ_PATH", "var/shop.db"), grace="20s")
queues = {name: broker.queue(name, str) for name in ("mails", "pictures")}


@queues["mails"].consumer(concurrency=4)
def send(mail: str) -> None:
    """Send an email, in a thread of the server process."""
    print(f"mail to {mail}", flush=True)


@queues["pictures"].consumer(pool="process", timeout="30s")
def resize(picture: str) -> None:
    """Resize a picture, in a separate worker process."""
    print(f"resized {picture}", flush=True)


def app(environ: dict[str, Any], start_response: Callable[..., object]) -> Iterable[bytes]:
    """Respond as soon as the message is stored durably."""
    name, _, body = environ["PATH_INFO"].strip("/").partition("/")
    if environ["REQUEST_METHOD"] != "PUT" or name not in queues:
        start_response("404 Not Found", [("Content-Length", "0")])
        return []
    response = f"queued as {queues[name].put(body).seq}\n".encode()
    start_response("202 Accepted", [("Content-Length", str(len(response)))])
    return [response]
