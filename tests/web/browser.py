"""Headless Chromium for the tests of the dashboard."""

import shutil
from contextlib import contextmanager

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from tests.web.harness import TOKEN, serve

FLAGS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]


@contextmanager
def new_page(base_url, **options):
    """Open an empty page. Script errors and CSP violations fail the test."""
    from playwright.sync_api import sync_playwright

    executable = shutil.which("chromium") or pytest.skip("chromium is not installed")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=executable, args=FLAGS)
        page = browser.new_page(base_url=base_url, **options)
        page.set_default_timeout(90_000)
        problems = []
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("console", lambda log: "Security Policy" in log.text and problems.append(log.text))
        yield page
        browser.close()
    assert problems == []


@contextmanager
def open_page(dashboard, **options):
    """Sign in to a mounted dashboard."""
    app = Starlette(routes=[Mount("/queues", dashboard)])
    with serve(app) as url, new_page(f"{url}/queues/", **options) as page:
        page.goto(f"?token={TOKEN}")
        yield page
