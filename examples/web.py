"""An ASGI application that puts messages in its requests and handles them in the background.

Serve it with `uvicorn web:app`, or run this file to send it two requests.
"""

import asyncio
import socket
import tempfile
import threading
import urllib.request
from dataclasses import dataclass
from pathlib import Path

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from embedq import Broker


@dataclass
class Welcome:
    """A welcome email."""

    to: str


broker = Broker(Path(tempfile.mkdtemp()) / "shop.db", grace="10s")
mails = broker.queue("mails", Welcome)
sent: list[str] = []


@mails.consumer(concurrency=10)
async def send(mail: Welcome) -> None:
    """Send an email. Runs on the server's event loop, without delaying the response."""
    await asyncio.sleep(0.1)
    sent.append(mail.to)


async def sign_up(request: Request) -> JSONResponse:
    """Respond as soon as the message is stored durably."""
    name = request.path_params["name"]
    receipt = await mails.aput(Welcome(to=name))
    return JSONResponse({"name": name, "queued": receipt.seq}, status_code=202)


app = Starlette(
    routes=[Route("/users/{name}", sign_up, methods=["PUT"])],
    lifespan=broker.lifespan,  # starts and stops the consumers with the application
)

if __name__ == "__main__":
    listener = socket.create_server(("127.0.0.1", 0))
    host, port = listener.getsockname()
    server = uvicorn.Server(uvicorn.Config(app, log_level="warning"))
    thread = threading.Thread(target=server.run, args=([listener],))
    thread.start()
    for user in ("ann", "bob"):
        url = f"http://{host}:{port}/users/{user}"
        with urllib.request.urlopen(urllib.request.Request(url, method="PUT")) as response:
            print(response.status, response.read().decode())
    mails.join()
    server.should_exit = True  # like SIGTERM: running handlers finish first
    thread.join()
    print("sent to", sorted(sent))
    print(f"{mails.stats().stored} mails are left")
