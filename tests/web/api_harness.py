"""Sample jobs and a client for the tests of the JSON API."""

from types import SimpleNamespace

import httpx

import embedq
import embedq.web
from tests.web.harness import TOKEN, Client

API_TOKEN = "api-token-0123456789"
API = {"Authorization": f"Bearer {API_TOKEN}"}
OPTIONS = {"token": TOKEN, "api_token": API_TOKEN, "api_jobs": ["shop.*"]}


def declare_shop(broker):
    """Declare three jobs that the API may access, and one that shares a queue with them."""

    @broker.job(name="shop.add", queue="shared")
    def add(a: int, b: int) -> int:
        return a + b

    return SimpleNamespace(
        add=add,
        echo=broker.job(name="shop.echo", queue="shared")(lambda value: value),
        wipe=broker.job(name="admin.wipe", queue="shared")(lambda: None),
        approve=broker.job(name="shop.approve")(lambda: embedq.wait_for("approval")),
    )


class Api:
    """Calls the API through a function with the signature of `httpx.Client.request`."""

    def __init__(self, send):
        self._send = send

    @classmethod
    def asgi(cls, broker, **options):
        return cls(Client(embedq.web.app(broker, **OPTIONS | options), API).request)

    @classmethod
    def wsgi(cls, broker, **options):
        transport = httpx.WSGITransport(embedq.web.wsgi_app(broker, **OPTIONS | options))
        return cls(
            httpx.Client(transport=transport, base_url="http://localhost", headers=API).request
        )

    def request(self, method, path, **options):
        return self._send(method, f"/api/v1{path}", **options)

    def enqueue(self, job, key=None, **fields):
        headers = {} if key is None else {"Idempotency-Key": key}
        return self.request("POST", "/jobs", json={"job": job, **fields}, headers=headers)

    def status(self, job_id, wait=0):
        response = self.request("GET", f"/jobs/{job_id}?wait={wait}")
        assert response.status_code == 200, response.text
        return response.json()

    def signal(self, job_id, name, value, key=None, query=""):
        headers = {} if key is None else {"Idempotency-Key": key}
        path = f"/jobs/{job_id}/signals/{name}{query}"
        return self.request("POST", path, json=value, headers=headers)

    def cancel(self, job_id, **body):
        return self.request("POST", f"/jobs/{job_id}/cancel", json=body or None)


def assert_problem(response, status, field=None):
    assert response.status_code == status, response.text
    assert response.headers["content-type"] == "application/problem+json"
    assert (response.json()["status"], response.json()["field"]) == (status, field), response.text
    assert ("retry-after" in response.headers) == (status in {429, 503})
