"""A mock of a metered API, which summarizes a text as its first sentence."""

import asyncio
import math
from dataclasses import dataclass

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

RETRY_AFTER_S = 2


@dataclass
class Record:
    """A request that the API has received."""

    user: str
    text: str
    status: int
    tokens: int


class MockApi:
    """Bills tokens, and is overloaded at every fifth request until `Retry-After` has passed."""

    def __init__(self) -> None:
        self.app = Starlette(routes=[Route("/summaries", self.respond, methods=["POST"])])
        self.records: list[Record] = []
        self.overload_every = 5
        self._overloaded_until = 0.0

    async def respond(self, request: Request) -> Response:
        """Record a request, and answer it with a summary or with status 429."""
        body = await request.json()
        user, text = body["user"], body["text"]
        now = asyncio.get_running_loop().time()
        if (len(self.records) + 1) % self.overload_every == 0:
            self._overloaded_until = now + RETRY_AFTER_S
        if now < self._overloaded_until:
            self.records.append(Record(user, text, status=429, tokens=0))
            return Response(status_code=429, headers={"Retry-After": str(RETRY_AFTER_S)})
        tokens = math.ceil(len(text) / 4)
        self.records.append(Record(user, text, status=200, tokens=tokens))
        return JSONResponse({"summary": await self.summarize(text), "tokens": tokens})

    async def summarize(self, text: str) -> str:
        """Return the first sentence, after a delay that makes the progress visible."""
        await asyncio.sleep(0.7)
        return text.partition(".")[0]
