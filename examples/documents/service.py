"""A web service that summarizes its tenants' documents with a metered API."""

import asyncio
import json
import math
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import (
    FileResponse,
    JSONResponse,
    RedirectResponse,
    Response,
    StreamingResponse,
)
from starlette.routing import Route

from embedq import Broker, JobHandle, JobNotFound, LimitExceeded, Snooze

MAX_PAGES = 100
# Replace these two tables, sign_in and current_tenant with your own accounts.
PLANS = {"acme": "paid", "globex": "free"}
TENANTS_BY_TOKEN = {secrets.token_urlsafe(): tenant for tenant in PLANS}

api = httpx.Client(base_url=os.environ["SUMMARY_API_URL"], timeout=30, trust_env=False)
broker = Broker("var/documents.db")
vendor = broker.quota("vendor", rate="9000/m", concurrency_per_key=1)  # tokens per minute


@broker.job(
    quota=vendor,
    cost=lambda _tenant, text: math.ceil(len(text) / 4),  # the API's tokens
    limit_key=lambda tenant, _text: tenant,
    concurrency=8,
    fair=True,
)
def summarize(tenant: str, text: str) -> str:
    """Return the summary of one page."""
    response = api.post("/summaries", json={"user": tenant, "text": text})
    if response.status_code == httpx.codes.TOO_MANY_REQUESTS:
        seconds = int(response.headers["Retry-After"])
        vendor.hold(seconds)  # No other page starts, for any tenant.
        raise Snooze(seconds)  # This page runs again without using an attempt.
    response.raise_for_status()  # Other errors use an attempt and are retried.
    return str(response.json()["summary"])


def current_tenant(request: Request) -> str:
    """Return the tenant that is signed in."""
    tenant = TENANTS_BY_TOKEN.get(request.cookies.get("token", ""))
    if tenant is None:
        raise HTTPException(401, "You are not signed in. Open your current sign-in link.")
    return tenant


async def sign_in(request: Request) -> Response:
    """Store the token of a sign-in link in a cookie."""
    response = RedirectResponse("/", status_code=303)
    response.set_cookie("token", request.path_params["token"], httponly=True, samesite="lax")
    return response


async def home(request: Request) -> Response:
    """Send the web page."""
    current_tenant(request)
    return FileResponse(Path(__file__).with_name("index.html"))


async def submit(request: Request) -> Response:
    """Store one job per page, in one commit. Blank lines separate the pages."""
    tenant = current_tenant(request)
    text = (await request.body()).decode(errors="replace").replace("\r\n", "\n")
    pages = [page.strip() for page in text.split("\n\n") if page.strip()]
    if not 1 <= len(pages) <= MAX_PAGES:
        raise HTTPException(422, f"The document has {len(pages)} pages. Send 1 to {MAX_PAGES}.")
    try:
        batch = await broker.jobs.aenqueue_batch(summarize.call(tenant, page) for page in pages)
    except LimitExceeded:
        message = "A page has more tokens than the API accepts per minute. Split the page."
        raise HTTPException(413, message) from None
    return JSONResponse({"id": batch.id}, status_code=202)


async def progress_events(batch: JobHandle[list[str]]) -> AsyncIterator[str]:
    """Yield an event for each change. Errors are omitted, because they are for operators."""
    async for status in batch.awatch():
        counts = status.children
        event = {
            "state": status.state,
            "finished": status.finished,
            "done": counts.succeeded if counts else 0,
            "total": counts.total if counts else 0,
            "summaries": await batch.aresult() if status.state == "succeeded" else [],
        }
        yield f"data: {json.dumps(event)}\n\n"


async def follow(request: Request) -> Response:
    """Send the progress of one of the tenant's documents as server-sent events."""
    tenant, batch_id = current_tenant(request), request.path_params["id"]
    with suppress(JobNotFound):
        # A batch has no limit key, so its pages determine who owns it.
        if await broker.jobs.alist(parent=batch_id, limit_key=tenant, limit=1):
            events = progress_events(await broker.aget_job(batch_id))
            headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
            return StreamingResponse(events, media_type="text/event-stream", headers=headers)
    raise HTTPException(404, "You have no document with this id. Check the id.")


async def list_jobs(request: Request) -> Response:
    """List the tenant's latest jobs."""
    tenant = current_tenant(request)
    jobs = [
        {"text": job.args[1] if job.args else "", "state": job.state, "snoozes": job.snoozes}
        for job in await broker.jobs.alist(limit_key=tenant)  # Lists omit large arguments.
    ]
    return JSONResponse({"tenant": tenant, "plan": PLANS[tenant], "jobs": jobs})


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    """Run the jobs while the server runs, with the limits of each tenant's plan."""
    async with broker.lifespan(app):
        for tenant, plan in PLANS.items():
            if plan == "paid":
                await vendor.aset(key=tenant, concurrency=3)
            else:
                await vendor.areset(key=tenant)  # The values of an earlier plan are stored.
        yield
    await asyncio.to_thread(api.close)


app = Starlette(
    routes=[
        Route("/", home),
        Route("/sign-in/{token}", sign_in),
        Route("/documents", submit, methods=["POST"]),
        Route("/documents/{id}/events", follow),
        Route("/jobs", list_jobs),
    ],
    lifespan=lifespan,
)
