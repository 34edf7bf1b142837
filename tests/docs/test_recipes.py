"""Each recipe of docs/recipes.md does what the page says."""

import sys
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock, call

import pytest

from embedq import InvalidOption, JobFailed, JobHandle, Reject, gather, step
from tests import processes
from tests.docs.markdown import ROOT
from tests.docs.recipes import source_of


@pytest.mark.parametrize("outcome", ["succeeded", "failed", "cancelled"])
def test_a_dependent_job_continues_only_after_a_success(load, sandbox, outcome):
    shop = load(source_of("Waiting for an existing job"), upload=Mock())

    @shop.broker.job
    def report() -> None:
        if outcome == "failed":
            raise Reject("no data")

    first = report.using(delay="1m").enqueue()
    second = shop.publish.enqueue(first.id)
    sandbox.advance("30s")
    assert second.status().state == "suspended"
    if outcome == "cancelled":
        first.cancel()
    sandbox.advance("1m")
    if outcome == "succeeded":
        shop.upload.assert_called_once_with(first.id)
    else:
        assert second.status().state == "failed"
        shop.upload.assert_not_called()


def test_streamed_output_is_reset_by_a_retry_and_resumed_from_a_position(sandbox, load):
    words = [str(number) for number in range(120)]
    outages = [ConnectionError("the model is unavailable")]

    def generate(question):
        yield words[0]
        if outages:
            raise outages.pop()
        yield from words[1:]

    shop = load(source_of("Streaming output"), generate=generate)
    handle = shop.answer.enqueue("count")
    sandbox.run_until_idle()
    reader = shop.follow(handle.id)
    (_, reset), (position, first) = next(reader), next(reader)
    assert (reset, first) == ({"reset": True}, {"text": "0"})
    assert not handle.status().finished

    handle.result()
    expected = [reset, *({"text": word} for word in words)]
    assert [item for _, item in reader] == expected
    assert [item for _, item in shop.follow(handle.id, position)] == expected
    assert shop.output(handle.id).delete() == 2 + len(expected)


@pytest.fixture
def alerts(sandbox, load):
    """Return a job that always fails, and the mock that receives the alerts."""
    notify = Mock(return_value=None)
    shop = load(source_of("One alert for many failures"), notify=notify)

    @shop.broker.job(name="sync")
    def sync() -> None:
        raise Reject("the server is down")

    return sync, notify


def test_many_failures_send_one_alert(sandbox, alerts):
    sync, notify = alerts
    for _ in range(20):
        sync.enqueue()
    sandbox.advance("59s")
    assert notify.mock_calls == []
    sandbox.advance("1h")
    assert notify.mock_calls == [call("sync is failing: rejected: the server is down")]


def test_continuing_failures_send_an_alert_every_five_minutes(sandbox, alerts):
    sync, notify = alerts
    for _ in range(24):
        sync.enqueue()
        sandbox.advance("30s")
    assert notify.call_count == 2


def test_each_job_receives_its_own_result_from_a_shared_batch(sandbox, load):
    predict = Mock(side_effect=lambda texts: [text.upper() for text in texts])
    shop = load(source_of("Batches with a result for each item"), predict=predict)
    shop.texts.pause()
    cancelled, *handles = [shop.classify.enqueue(text) for text in "abcd"]
    shop.texts.put(("0" * 32, "purged"))
    sandbox.run_until_idle()
    assert cancelled.cancel()
    shop.texts.resume()
    assert [handle.result() for handle in handles] == ["B", "C", "D"]
    assert predict.call_count == 1


def test_the_jobs_of_a_failing_batch_fail_at_their_timeout(sandbox, load):
    predict = Mock(side_effect=ConnectionError)
    shop = load(source_of("Batches with a result for each item"), predict=predict)
    with pytest.raises(JobFailed, match="TimeoutError"):
        shop.classify.enqueue("a").result()


@pytest.mark.slow
def test_the_model_is_loaded_once_in_each_worker_and_not_in_the_application(tmp_path):
    application = """
import os
import types


def load_model():
    with open("loads.txt", "a") as loads:
        print(os.getpid(), file=loads)
    return types.SimpleNamespace(transcribe=lambda path: str(os.getpid()))


if __name__ == "__main__":
    with broker:
        handles = [transcribe.enqueue("a.wav") for _ in range(6)]
        print(os.getpid(), *{handle.result(timeout=60) for handle in handles})
"""
    (tmp_path / "shop.py").write_text(source_of("Loading a model once per worker") + application)
    done = processes.run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    application, *workers = done.stdout.split()
    loads = (tmp_path / "loads.txt").read_text().split()
    assert application not in loads
    assert [loads.count(each) for each in workers] == [1] * len(workers)


def test_an_encrypted_argument_is_not_in_the_database(load, tmp_path):
    iban = "DE02120300000000202051"
    shop = load(source_of("Encrypted arguments"), check_iban=lambda text: text == iban)
    encrypted = shop.encrypt(iban)
    with shop.broker:
        assert shop.verify.enqueue(encrypted).result(timeout=60) is True
    stored = b"".join(path.read_bytes() for path in tmp_path.glob("shop.db*") if path.is_file())
    assert encrypted.encode() in stored
    assert iban.encode() not in stored


def test_a_workflow_must_encrypt_in_a_step(sandbox, load):
    shop = load(source_of("Encrypted arguments"), check_iban=bool)

    @shop.broker.job
    def onboard(*, in_step: bool) -> list[bool]:
        encrypted = step("encrypt", shop.encrypt, "DE02") if in_step else shop.encrypt("DE02")
        return gather("verify", [shop.verify.call(encrypted)])

    assert onboard.enqueue(in_step=True).result() == [True]
    with pytest.raises(JobFailed, match="UsageError"):
        onboard.enqueue(in_step=False).result()


def test_a_shared_decorator_applies_its_options_to_each_job(sandbox, load):
    shop = load(source_of("Default options"))

    @shop.job
    def upload() -> None:
        raise ConnectionError

    assert shop.resize.enqueue("a.png", 80).result() == "a.png@80"
    handle = upload.enqueue()
    sandbox.advance("20m")
    assert handle.status().state == "retrying"
    assert handle.status().attempts > 5


@pytest.mark.slow
def test_mypy_checks_the_arguments_of_a_job_with_default_options(tmp_path):
    calls = 'resize.enqueue("a.png", 80)\nresize.enqueue("a.png", "wide")\n'
    path = tmp_path / "shop.py"
    path.write_text(source_of("Default options") + calls, "utf-8")
    options = ["--config-file=", "--follow-imports=silent", f"--cache-dir={tmp_path / 'cache'}"]
    done = processes.run(
        [sys.executable, "-m", "mypy", *options, path],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=240,
    )
    errors = [
        line.partition("error: ")[2] for line in done.stdout.splitlines() if "error: " in line
    ]
    assert len(errors) == 1, done.stdout + done.stderr
    assert errors[0].startswith('Argument 2 to "enqueue" of "Job" has incompatible type "str"')


def test_the_nightly_job_deletes_only_old_dead_letters(load, sandbox):
    broker = load(source_of("Deleting old dead letters")).broker
    mail = broker.queue("mail")

    @broker.job
    def charge() -> None:
        raise Reject("declined")

    for _ in range(2):
        handle, receipt = charge.enqueue(), mail.put("text")
        mail.get().reject("bounced")
        sandbox.advance("16d")
    assert [job.id for job in broker.jobs.list(state="failed")] == [handle.id]
    assert [letter.id for letter in mail.dead.list()] == [receipt.id]


@pytest.fixture
def reminders(load, sandbox):
    """The recipe for delayed calls, with `datetime.now` on the sandbox's clock."""
    shop = load(source_of("Moving or cancelling a delayed call"), notify=Mock())
    shop.datetime = Mock(now=lambda _zone: sandbox.now)
    return shop


@pytest.mark.parametrize("hours", [1, 5, 365 * 24])
def test_a_moved_reminder_keeps_its_id_and_runs_once_at_the_new_time(reminders, sandbox, hours):
    due = sandbox.now + timedelta(hours=hours)
    first = reminders.set_reminder("b-7", sandbox.now + timedelta(hours=3), "old")
    assert reminders.set_reminder("b-7", due, "new").id == first.id
    sandbox.advance(timedelta(hours=hours, seconds=-1))
    reminders.notify.assert_not_called()
    sandbox.advance("1s")
    reminders.notify.assert_called_once_with("new")
    sandbox.advance("1d")
    reminders.notify.assert_called_once()


def test_a_reminder_that_is_moved_into_the_past_is_due(reminders, sandbox):
    handle = reminders.set_reminder("b-7", sandbox.now + timedelta(hours=3), "old")
    reminders.set_reminder("b-7", datetime(2000, 1, 1, tzinfo=UTC), "new")
    assert handle.status().state == "queued"


def test_a_reminder_cannot_be_moved_beyond_365_days(reminders, sandbox):
    due = sandbox.now + timedelta(hours=3)
    handle = reminders.set_reminder("b-7", due, "old")
    with pytest.raises(InvalidOption):
        reminders.set_reminder("b-7", sandbox.now + timedelta(days=365, seconds=1), "new")
    assert (handle.status().run_at, handle.status().args) == (due, ["old"])


def test_cancelling_a_reminder_affects_only_its_key_and_frees_it(reminders, sandbox):
    due = sandbox.now + timedelta(hours=3)
    reminders.set_reminder("b-7", due, "cancelled")
    reminders.set_reminder("b-8", due, "other booking")
    assert reminders.cancel_reminder("b-7")
    assert not reminders.cancel_reminder("b-7")
    reminders.set_reminder("b-7", due + timedelta(hours=1), "set again")
    sandbox.advance("2d")
    assert reminders.notify.mock_calls == [call("other booking"), call("set again")]


def test_cancelling_an_unknown_key_leaves_a_cancelled_placeholder(reminders):
    assert not reminders.cancel_reminder("b-7")
    assert [job.state for job in reminders.broker.jobs.list()] == ["cancelled"]


def test_a_placeholder_that_was_not_cancelled_sends_nothing(reminders, sandbox, monkeypatch):
    monkeypatch.setattr(JobHandle, "cancel", Mock(side_effect=SystemExit))
    with pytest.raises(SystemExit):
        reminders.cancel_reminder("b-7")
    sandbox.advance("1d")
    assert [job.state for job in reminders.broker.jobs.list()] == ["succeeded"]
    reminders.notify.assert_not_called()


def test_a_running_reminder_is_neither_cancelled_nor_moved(reminders, sandbox):
    during_the_run = {}

    def notify(text):
        if text == "old":
            during_the_run["cancelled"] = reminders.cancel_reminder("b-7")
            due = sandbox.now + timedelta(hours=1)
            during_the_run["id"] = reminders.set_reminder("b-7", due, "new").id

    reminders.notify.side_effect = notify
    first = reminders.set_reminder("b-7", sandbox.now, "old")
    sandbox.advance("2h")
    assert during_the_run["cancelled"] is False
    assert during_the_run["id"] != first.id
    assert first.status().state == "succeeded"
    assert reminders.notify.mock_calls == [call("old"), call("new")]


def test_a_reminder_that_waits_for_a_retry_can_be_cancelled(reminders, sandbox):
    reminders.notify.side_effect = OSError
    handle = reminders.set_reminder("b-7", sandbox.now, "text")
    sandbox.advance(0)
    assert handle.status().state == "retrying"
    assert reminders.cancel_reminder("b-7")
    assert handle.status().state == "cancelled"


def test_cancelling_a_second_reminder_leaves_the_retries_of_the_first(reminders, sandbox):
    reminders.notify.side_effect = [OSError, None]
    first = reminders.set_reminder("b-7", sandbox.now, "old")
    sandbox.advance(0)
    second = reminders.set_reminder("b-7", sandbox.now + timedelta(hours=1), "new")
    assert reminders.cancel_reminder("b-7")
    sandbox.advance("2h")
    assert (first.status().state, second.status().state) == ("succeeded", "cancelled")
