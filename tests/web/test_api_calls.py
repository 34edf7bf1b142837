"""`POST /calls`, which stores several calls of a job in one commit."""

import pytest

from embedq import Broker, Limits
from embedq.clock import SystemClock
from tests.processes import TIMEOUT_S
from tests.web.api_harness import Api, assert_problem, declare_shop
from tests.web.standalone_api import standalone_api


@pytest.fixture(params=["asgi", "wsgi", "standalone"])
def served(request, tmp_path):
    """Yield a started broker and an API, which declares the jobs unless it is standalone."""
    broker = Broker(tmp_path / "shop.db")
    declare_shop(broker)
    with broker:
        broker.wait_until_served()
        if request.param == "standalone":
            with standalone_api(tmp_path / "shop.db", SystemClock) as (api, _):
                yield broker, api
        else:
            yield broker, getattr(Api, request.param)(broker)


def post(api, calls, job="shop.add", key=None):
    headers = {} if key is None else {"Idempotency-Key": key}
    return api.request("POST", "/calls", json={"job": job, "calls": calls}, headers=headers)


def stored(response):
    assert response.status_code == 201, response.text
    return [(each["id"], each["duplicate"]) for each in response.json()["jobs"]]


def test_calls_run_with_their_own_arguments_and_options(served):
    broker, api = served
    calls = [{"args": [1, 2]}, {"kwargs": {"a": 3, "b": 4}}, {"args": [5, 6], "delay": "1h"}]
    first, second, third = (broker.get_job(job_id) for job_id, _ in stored(post(api, calls)))
    assert (first.result(TIMEOUT_S), second.result(TIMEOUT_S)) == (3, 7)
    assert third.status().state == "delayed"
    assert stored(post(api, [])) == []


def test_key_repeats_a_request_with_the_same_calls(served):
    broker, api = served
    calls = [{"args": [1, 2]}] * 2
    first = stored(post(api, calls, key="import-1"))
    assert [duplicate for _, duplicate in first] == [False, False]
    assert stored(post(api, calls, key="import-1")) == [(job_id, True) for job_id, _ in first]
    assert len(broker.jobs.list()) == 2
    others = stored(post(api, calls, key="import-2")) + stored(
        post(api, calls * 2, key="import-1")
    )
    assert not any(duplicate for _, duplicate in others)
    assert len(broker.jobs.list()) == 8


def test_unique_key_is_shared_with_single_calls(served):
    _, api = served
    call = {"args": [1, 2], "delay": "1h", "unique_key": "a"}
    single = api.enqueue("shop.add", **call).json()["id"]
    other = {**call, "unique_key": "b"}
    first, second, third = stored(post(api, [call, other, other]))
    assert (first, second[1], third) == ((single, True), False, (second[0], True))


@pytest.mark.parametrize(
    ("invalid", "field"),
    [
        ({"headers": {"embedq-job": "admin.wipe"}}, "calls[1].headers"),
        ({"kwargs": [1]}, "calls[1].kwargs"),
        ({"priority": 10}, "priority"),
        ({"job": "admin.wipe"}, "job"),
    ],
)
def test_an_invalid_call_stores_nothing(served, invalid, field):
    broker, api = served
    response = post(api, [{"args": [1, 2]}, {"args": [1, 2], **invalid}])
    assert response.status_code == 422, response.text
    assert response.json()["field"].endswith(field)
    assert broker.jobs.list() == []


def test_hidden_and_unknown_jobs_are_missing(served):
    broker, api = served
    for name in ("admin.wipe", "shop.missing"):
        assert_problem(post(api, [{}], job=name), 404, "job")
    assert broker.jobs.list() == []


def test_declared_job_checks_the_arguments_of_each_call(broker):
    declare_shop(broker)
    calls = [{"args": [1, 2]}, {"kwargs": {"a": 1, "b": "two"}}]
    assert_problem(post(Api.asgi(broker), calls), 422, "calls[1].kwargs.b")
    assert broker.jobs.list() == []


def test_full_queue_and_too_many_calls_store_nothing(tmp_path):
    broker = Broker(tmp_path / "shop.db", limits=Limits(batch_messages=1000))
    broker.queue("shop.mail", max_length=3)
    broker.job(name="shop.mail")(lambda: None)
    api, call = Api.asgi(broker), {"delay": "1h"}
    with broker:
        assert_problem(post(api, [call] * 1001, job="shop.mail"), 413, "calls")
        assert_problem(post(api, [call] * 10_001, job="shop.mail"), 413, "calls")
        assert len(stored(post(api, [call] * 2, job="shop.mail"))) == 2
        assert_problem(post(api, [call] * 2, job="shop.mail"), 429)
        assert_problem(post(api, [call] * 4, job="shop.mail"), 413, "calls")
        assert len(broker.jobs.list()) == 2
