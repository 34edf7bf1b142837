"""The results of a batch in `embedq jobs watch` and `embedq jobs show`."""

import json
from unittest.mock import patch

import pytest

from embedq import Broker, Reject
from embedq.access.host_view import HostView
from embedq.broker.redaction.redaction import HIDDEN
from embedq.cli.exits import Exit
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@pytest.fixture
def host(embedq):
    with Broker(embedq.db, durability="normal", redact_args=["password"]) as broker:
        yield broker


def declare_login(broker, **options):
    @broker.job(name="login", **options)
    def login(user, password):
        return f"{user} used {password}"

    return login


@pytest.mark.slow
def test_each_result_is_redacted_with_the_arguments_of_its_call(embedq, host):
    login = declare_login(host)
    batch = host.jobs.enqueue_batch([login.call("ann", "hunter2"), login.call("bob", "sesame")])
    expected = [f"ann used {HIDDEN}", f"bob used {HIDDEN}"]
    assert json.loads(embedq.ok("jobs", "watch", batch.id)) == expected
    assert embedq.lines("jobs", "watch", batch.id)[-1]["result"] == expected
    host.stop()
    assert embedq.json("jobs", "show", batch.id)["result"] == expected
    assert expected[1] in embedq.ok("jobs", "show", batch.id)


@pytest.mark.slow
def test_result_is_hidden_if_the_secret_arguments_of_its_call_have_expired(embedq, host):
    login = declare_login(host, result_ttl=1)
    other = host.job(name="other")(lambda: 1)
    batch = host.jobs.enqueue_batch([login.call("ann", "hunter2"), other.call()])
    assert batch.result(TIMEOUT_S) == ["ann used hunter2", 1]
    wait_until(lambda: not host.jobs.list(name="login"))
    assert json.loads(embedq.ok("jobs", "watch", batch.id)) == [HIDDEN, 1]


@pytest.mark.slow
def test_batch_without_calls_prints_an_empty_list(embedq, host):
    assert embedq.ok("jobs", "watch", host.jobs.enqueue_batch([]).id) == "[]\n"


@pytest.mark.slow
def test_result_that_could_not_be_stored_is_an_error(embedq, host):
    batch = host.jobs.enqueue_batch([host.job(name="opaque")(lambda: [object()]).call()])
    result = embedq("jobs", "watch", batch.id)
    assert result.exit_code != Exit.OK
    assert "has succeeded, but its result cannot be read" in result.stderr


@pytest.mark.slow
def test_only_calls_with_large_arguments_are_read_one_by_one(embedq, host):
    login = declare_login(host)
    users = ["x" * 20_000, *map(str, range(30))]
    batch = host.jobs.enqueue_batch(login.call(user, "hunter2") for user in users)
    batch.result(TIMEOUT_S)
    with patch.object(HostView, "job_get", autospec=True, side_effect=HostView.job_get) as read:
        results = json.loads(embedq.ok("jobs", "watch", batch.id))
    assert results == [f"{user} used {HIDDEN}" for user in users]
    assert 0 < read.call_count < 5


@pytest.mark.slow
def test_result_of_a_redriven_call_is_redacted(embedq, host):
    errors = [Reject()]

    @host.job(name="login")
    def login(password):
        if errors:
            raise errors.pop()
        return f"used {password}"

    batch = host.jobs.enqueue_batch([login.call("hunter2")])
    assert embedq("jobs", "watch", batch.id).exit_code == Exit.STORE
    batch.redrive()
    assert json.loads(embedq.ok("jobs", "watch", batch.id)) == [f"used {HIDDEN}"]
