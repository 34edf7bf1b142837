"""An application that fills a database. The tests run it with earlier versions of embedq.

The arguments are the path and the features to use. It prints its message ids as JSON.
"""

import json
import logging
import os
import signal
import sys
import threading
import time

import embedq

path, *features = sys.argv[1:]
broker = embedq.Broker(path, durability="normal")
ids = {}


def use_messages():
    orders = broker.queue("orders", dedup_window="1d")
    ids["dead"] = orders.put("dead").id
    orders.get(60).reject("invalid")
    orders.put("retry")
    orders.get(60).nack(delay=0.001)
    ids["waiting"] = orders.put("waiting", headers={"k": "v"}, dedup_key="once").id


def use_limits():
    limited = broker.queue("limited")
    limited.put_many(["a", "b", "c"])
    limited.consumer(rate="2/1d")(lambda body: None)
    while limited.stats().stored > 1:
        time.sleep(0.01)


def use_key_limits():
    """Leave a call whose tenant has reached its rate limit."""
    notify = broker.job(lambda tenant: tenant, name="notify", rate_per_key="1/1d", limit_key=str)
    notify.enqueue("a").result(60)
    ids["over the limit"] = notify.enqueue("a").id


def use_jobs():
    @broker.schedule("0 0 29 2 *", args=[7], name="leap")
    @broker.job(name="double", retry=embedq.RetryPolicy(max_attempts=1))
    def double(n: int) -> int:
        embedq.current_job().progress(1, 2)
        result = embedq.step("multiply", lambda: 2 * n)
        if n < 0:
            raise ValueError("negative")
        return result

    handles = {
        "succeeded": double.using(unique_key="free").enqueue(21),
        "failed": double.using(unique_key="failed").enqueue(-1),
        "delayed": double.using(unique_key="held", delay="1d").enqueue(1),
        "cancelled": double.using(delay="1d").enqueue(2),
    }
    handles["cancelled"].cancel()
    while not broker.jobs.schedules():
        time.sleep(0.01)
    handles["scheduled"] = broker.jobs.run_schedule("leap")
    handles["scheduled"].result(60)
    broker.jobs.pause_schedule("leap")
    ids.update({name: handle.id for name, handle in handles.items()})


def use_workflows():
    child = broker.job(lambda n: n, name="child", queue="workflows")

    @broker.job(name="parent", queue="workflows")
    def parent() -> list[int]:
        results = embedq.gather("children", map(child.call, (1, 2)))
        return [*results, embedq.wait_for("first"), embedq.wait_for("last")]

    handle = parent.enqueue()
    handle.signal("first", 3)
    while getattr(handle.status().waiting_for, "name", None) != "last":
        time.sleep(0.01)
    ids["suspended"] = handle.id


def use_logs():
    @broker.job(name="logged", job_logs="info", retry=embedq.RetryPolicy(max_attempts=2, base=0))
    def logged() -> None:
        attempt = embedq.current_job().attempt
        logging.getLogger("shop").info("attempt %d", attempt)
        if attempt == 1:
            raise ValueError("first attempt")

    handle = logged.enqueue()
    handle.result(60)
    ids["logged"] = handle.id


def use_failure_handlers():
    """Leave a call of the handler waiting, and a job that has yet to fail."""
    broker.queue("mark_unpaid").pause()

    @broker.job(name="charge")
    def charge(order: int) -> None:
        raise embedq.Reject("declined")

    @charge.on_failure
    @broker.job(name="mark_unpaid")
    def mark_unpaid(job: embedq.JobStatus) -> None: ...

    ids["unpaid"] = charge.enqueue(1).id
    ids["unpaid later"] = charge.using(delay="1d").enqueue(2).id
    while not broker.jobs.list(name="mark_unpaid"):
        time.sleep(0.01)


def use_debounce():
    reindex = broker.job(lambda revision: revision, name="reindex")
    debounced = reindex.using(unique_key="readme", debounce="1d", max_delay="2d")
    ids["debounced"] = debounced.enqueue(1).id
    debounced.enqueue(2)


def use_first():
    """Leave a job with one `first` that has a winner, and one that is open."""

    @broker.job(name="review")
    def review() -> list[object]:
        draft = embedq.first("draft", signals=["approve", "reject"])
        return [draft, embedq.first("final", signals=["approve", "withdraw"])]

    handle = review.enqueue()
    handle.signal("reject", "legal")
    while getattr(handle.status().waiting_for, "name", None) != "final":
        time.sleep(0.01)
    ids["review"] = handle.id


def use_fairness():
    """Leave a fair group whose backlog starts with two messages of one tenant."""
    tenants = broker.queue("tenants")
    tenants.pause()
    tenants.consumer(fair=True, key_header="tenant")(lambda body: None)
    for body in ("a1", "a2", "b1"):
        tenants.put(body, headers={"tenant": body[0]})
    while not broker.backend.admin.limits("tenants", "default"):
        time.sleep(0.01)


def use_redrives():
    """Leave a redrive for one of two groups, and one that a full queue has dropped."""
    invoices = broker.queue("invoices")
    for group in ("billing", "mail"):
        invoices.group(group, start="beginning")
    invoices.put("redriven")
    invoices.get(60, group="billing").ack()
    invoices.get(60, group="mail").reject("outage")
    invoices.dead.redrive(reason="rejected")

    bounded = broker.queue("bounded", max_length=1, when_full="drop_oldest")
    bounded.put("older")
    bounded.get(60).reject("outage")
    bounded.dead.redrive(reason="rejected")
    bounded.put("newer")


def use_group_starts():
    """Leave a group that nothing has opened, and one that has skipped a waiting message."""
    unused = broker.queue("unused")
    unused.group("audit", start="beginning")
    unused.put("backlog")

    skipped = broker.queue("skipped")
    skipped.get_many(1, timeout=0)
    skipped.put("backlog")
    skipped.get_many(1, timeout=0, group="late")


def use_attempt_limits():
    """Leave a message and two calls whose attempt limits only their handlers declare."""
    uploads = broker.queue("uploads")
    uploads.pause()
    uploads.consumer(retry=embedq.RetryPolicy(max_attempts=7))(lambda body: None)
    uploads.put("x")
    broker.queue("exports").pause()
    for limit in (2, 9):
        retry = embedq.RetryPolicy(max_attempts=limit)
        broker.job(lambda: None, name=f"export{limit}", queue="exports", retry=retry).enqueue()


def use_moved_jobs():
    """Leave a job without calls, and idempotency keys in an existing and a deleted queue."""
    import httpx

    from embedq.web import wsgi_app

    broker.job(lambda: None, name="shop.ship", queue="shipping")
    for queue in ("refunds", "reminders", "moved"):
        broker.queue(queue).stats()
        broker.backend.admin.job_register(queue)
    token = "api-token-0123456789"
    app = wsgi_app(broker, token="test-token-0123456789", api_token=token, api_jobs=["shop.*"])
    transport = httpx.WSGITransport(app)
    with httpx.Client(transport=transport, base_url="http://localhost") as client:
        for name, queue in (("shop.refund", "refunds"), ("shop.remind", "reminders")):
            # A declared job would have a consumer, which creates a deleted queue again.
            broker.backend.admin.job_save_default_queues({name: queue})
            headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": "once"}
            response = client.post("/api/v1/jobs", json={"job": name}, headers=headers)
            ids[name] = response.raise_for_status().json()["id"]
            broker.backend.admin.job_save_default_queues({name: "moved"})
    broker.queue("reminders").get(60).ack()
    broker.queue("reminders").delete()


def use_signal_keys():
    """Leave a job whose previous run has received a signal with a key."""

    @broker.job(name="subscription")
    def subscription(payments: list[int]) -> None:
        embedq.continue_as(subscription.call([*payments, embedq.wait_for("paid")]))

    handle = subscription.enqueue([])
    handle.signal("paid", 10, dedup_key="january")
    while (status := handle.status()).args != [[10]] or status.state != "suspended":
        time.sleep(0.01)
    ids["subscription"] = handle.id


def use_debounce_failures():
    """Leave a call that has failed once, and has superseded another that had failed once."""
    retry = embedq.RetryPolicy(max_attempts=2, base="1d", jitter="none")
    render = broker.job(lambda: 1 / 0, name="render", retry=retry)
    for _ in range(2):
        handle = render.using(unique_key="readme", debounce=0).enqueue()
        while handle.status().state != "retrying":
            time.sleep(0.01)
    ids["render"] = handle.id


def use_unset_fields():
    import pydantic

    class Patch(pydantic.BaseModel):
        name: str | None = None
        email: str | None = None

    broker.queue("patches", Patch).put(Patch(email=None))


def use_start_markers():
    """Leave a call with `at_most_once` that has failed and, before a kill, one that is running."""
    has_started = threading.Event()

    @broker.job(name="transfer", at_most_once=True)
    def transfer(outcome: str) -> None:
        if outcome == "failed":
            raise ConnectionError("no response")
        has_started.set()
        threading.Event().wait()

    handle = transfer.enqueue("failed")
    while handle.status().state != "failed":
        time.sleep(0.01)
    ids["transfers"] = {"failed": handle.id}
    if "kill" in features:
        ids["transfers"]["killed"] = transfer.enqueue("killed").id
        assert has_started.wait(60)


def use_call_timeouts():
    """Leave a call that has its own time limit, and one that removes the limit of its job."""
    broker.queue("timeouts").pause()
    for name, timeout in {"with timeout": 0.01, "without timeout": None}.items():
        job = broker.job(lambda: None, name=name, queue="timeouts")
        ids[name] = job.using(timeout=timeout).enqueue().id


def use_marked_results():
    """Leave a result that does not match the return annotation of its job."""

    @broker.job(name="count", queue="results")
    def count() -> int:
        return "many"

    handle = count.enqueue()
    while handle.status().state != "succeeded":
        time.sleep(0.01)
    ids["mismatch"] = handle.id


def use_deletion():
    """Delete the newest queue, which leaves a placeholder."""
    temporary = broker.queue("temporary")
    temporary.put("x")
    ids["deleted queue"] = broker.backend.existing_queue("temporary").id
    temporary.delete()


with broker:
    use_messages()
    if "limits" in features:
        use_limits()
    if "key limits" in features:
        use_key_limits()
    if "jobs" in features:
        use_jobs()
    if "workflows" in features:
        use_workflows()
    if "logs" in features:
        use_logs()
    if "failure handlers" in features:
        use_failure_handlers()
    if "debounce" in features:
        use_debounce()
    if "first" in features:
        use_first()
    if "fairness" in features:
        use_fairness()
    if "redrives" in features:
        use_redrives()
    if "group starts" in features:
        use_group_starts()
    if "attempt limits" in features:
        use_attempt_limits()
    if "moved jobs" in features:
        use_moved_jobs()
    if "signal keys" in features:
        use_signal_keys()
    if "debounce failures" in features:
        use_debounce_failures()
    if "unset fields" in features:
        use_unset_fields()
    if "start markers" in features:
        use_start_markers()
    if "call timeouts" in features:
        use_call_timeouts()
    if "marked results" in features:
        use_marked_results()
    if "deletion" in features:
        use_deletion()
    os.write(1, json.dumps(ids).encode())
    if "kill" in features:
        os.kill(os.getpid(), signal.SIGKILL)
