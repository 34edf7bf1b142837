"""Workflows with concurrent waits, stored errors, backoffs and cleanups, for 0.3.0 and later.

As a script, this takes a database and a role, leaves each workflow suspended, and prints the ids
and the effects as a JSON object.
"""

import asyncio
import json
import sys
import threading
from contextlib import suppress
from functools import partial

import pydantic

import embedq
from embedq import JobCancelled, RetryPolicy, agather, asleep, astep, await_for, step, wait_for

ONCE = RetryPolicy(max_attempts=1)
CANCELLED = "cancelled"
#: By name: the result of a workflow, and the functions that it calls, in any order.
OF_0_3_0 = {
    "sequential": (["child", "went"], ["before", "child", "after"]),
    "two_signals": (["went", "more"], []),
    "one_of_two_signals": (["early", "went"], ["after early", "after go"]),
    "branches": (["slept", "gathered"], ["sleeping", "slept", "gathering", "child", "gathered"]),
    "task_group": (["went", ["child"]], ["child"]),
}
OF_0_4_0 = OF_0_3_0 | {
    "collecting_loop": (["more", "went"], ["got went", "got more"]),
    "stored_error": (["declined", 51], ["card", "wallet"]),
    "stored_error_beside_a_wait": ([["declined", 51], "more"], ["card", "wallet"]),
    "cancelled_step": ("went", ["timed out"]),
    "backoff": ("card", ["card", "card"]),
    "backoff_beside_a_wait": (["card", "went"], ["card", "card"]),
    "continued": ("went", ["round", "round"]),
    "compensating": (CANCELLED, ["book", "release", "released"]),
    "compensating_branches": (CANCELLED, ["release a", "release b", "released a", "released b"]),
    "pending_cleanup": (CANCELLED, ["book", "release", "released"]),
    "pending_cleanup_of_branches": (
        CANCELLED,
        ["release a", "release b", "released a", "released b"],
    ),
    "requested_cleanup": (CANCELLED, ["book", "release", "released"]),
}
OF_0_5_0 = OF_0_4_0 | {
    "first_signal": ([("early", "early"), ("go", "went")], []),
    "first_child": ((0, "child"), ["child"]),
    "ordered_outcomes": (["early", "late"], ["got early", "got late"]),
    "abandoned_wait": (["early", "went"], []),
    "read_attempt": (2, ["card", "card"]),
}
OF_0_6_0 = OF_0_5_0 | {
    "steps_in_threads": (["fast", "slow"], ["fast", "got fast", "slow"]),
}
OF_0_7_0 = OF_0_6_0 | {
    "wait_in_memory": ([["child"], "went"], ["child", "gathered"]),
    "repeated_signal": (["january", "february"], []),
    "unset_fields": ([["name"], ["email"], ["name"]], ["load"]),
}
OF_0_8_0 = OF_0_7_0 | {
    "at_most_once": (["child", "went"], ["before", "child", "after"]),
    "child_with_timeout": (["child", "went"], ["child"]),
}
#: By the first release that can run them, newest first.
_WORKFLOWS = {
    (0, 8, 0): OF_0_8_0,
    (0, 7, 0): OF_0_7_0,
    (0, 6, 0): OF_0_6_0,
    (0, 5, 0): OF_0_5_0,
    (0, 4, 0): OF_0_4_0,
    (0, 3, 0): OF_0_3_0,
}
#: The signals that a workflow receives before it is left suspended, in this order.
EARLY_SIGNALS = {
    "first_signal": ["early"],
    "ordered_outcomes": ["early", "late"],
    "abandoned_wait": ["early", "late"],
}
#: The further options of a workflow's job.
OPTIONS = {"at_most_once": {"at_most_once": True}}


def workflows_of(release):
    """Return the workflows that a release can run."""
    version = tuple(map(int, release.split(".")))
    return next(workflows for first, workflows in _WORKFLOWS.items() if first <= version)


class DeclinedError(Exception):
    def __init__(self, text, code):
        super().__init__(text)
        self.code = code


class Patch(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None


class Application:
    """Declares the jobs. Their sleeps and backoffs take `delay` seconds."""

    def __init__(self, broker, names, delay, effects=()):
        self.broker, self.delay = broker, delay
        #: "job id: function" for each call of a step or child.
        self.effects = list(effects)
        self.child = broker.job(self.run_child, name="child", queue="q", retry=ONCE)
        self.jobs = {
            name: broker.job(
                getattr(self, name),
                name=name,
                # A waiting run keeps its slot in a queue that also has `def` jobs.
                queue="async" if name == "wait_in_memory" else "q",
                retry=RetryPolicy(max_attempts=2, base=0) if name == "read_attempt" else ONCE,
                **OPTIONS.get(name, {}),
            )
            for name in names
        }

    def record(self, name):
        self.effects.append(f"{embedq.current_job().id}: {name}")
        return name

    def effect(self, name):
        return step(name, self.record, name)

    async def aeffect(self, name):
        return await astep(name, self.arecord, name)

    async def arecord(self, name):
        return self.record(name)

    def run_child(self, parent):
        embedq.sleep("hold", self.delay)
        self.effects.append(f"{parent}: child")
        return "child"

    def children(self):
        return agather("all", [self.child.call(embedq.current_job().id)])

    def decline(self):
        self.record("card")
        raise DeclinedError("declined", 51)

    def decline_once(self):
        self.record("card")
        if self.effects.count(f"{embedq.current_job().id}: card") == 1:
            raise DeclinedError("declined", 51)
        return "card"

    def twice(self):
        return RetryPolicy(max_attempts=2, base=self.delay, cap=self.delay, jitter="none")

    async def sequential(self):
        await self.aeffect("before")
        await asleep("pause", self.delay)
        result = [*await self.children(), await await_for("go")]
        await self.aeffect("after")
        return result

    async def two_signals(self):
        return await asyncio.gather(await_for("go"), await_for("more"))

    async def one_of_two_signals(self):
        async def branch(name):
            value = await await_for(name)
            await self.aeffect(f"after {name}")
            return value

        return await asyncio.gather(branch("early"), branch("go"))

    async def branches(self):
        async def sleeping():
            await self.aeffect("sleeping")
            await asleep("pause", self.delay)
            return await self.aeffect("slept")

        async def gathering():
            await self.aeffect("gathering")
            await self.children()
            return await self.aeffect("gathered")

        results = await asyncio.gather(sleeping(), gathering())
        await await_for("go")
        return results

    async def task_group(self):
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each) for each in (await_for("go"), self.children())]
        return [each.result() for each in tasks]

    async def collecting_loop(self):
        results = []
        for each in asyncio.as_completed([await_for("go"), await_for("more")]):
            results.append(await each)
            await self.aeffect(f"got {results[-1]}")
        return sorted(results)

    def stored_error(self):
        try:
            return step("card", self.decline)
        except DeclinedError as error:
            self.effect("wallet")
            wait_for("go")
            return [str(error), error.code]

    async def stored_error_beside_a_wait(self):
        async def decline():
            self.decline()

        async def pay():
            try:
                return await astep("card", decline)
            except DeclinedError as error:
                await self.aeffect("wallet")
                await await_for("go")
                return [str(error), error.code]

        return await asyncio.gather(pay(), await_for("more"))

    async def cancelled_step(self):
        with suppress(TimeoutError):
            async with asyncio.timeout(0.05):
                await astep("slow", asyncio.Event().wait)
        await self.aeffect("timed out")
        return await await_for("go")

    def backoff(self):
        paid = step.using(retry=self.twice())("card", self.decline_once)
        wait_for("go")
        return paid

    async def backoff_beside_a_wait(self):
        async def decline_once():
            return self.decline_once()

        pay = astep.using(retry=self.twice())("card", decline_once)
        return await asyncio.gather(pay, await_for("go"))

    def continued(self, *, is_second=False):
        self.effect("round")
        if not is_second:
            embedq.continue_as(self.jobs["continued"].call(is_second=True))
        return wait_for("go")

    def compensating(self):
        self.effect("book")
        try:
            wait_for("resume")
            wait_for("never")
        except JobCancelled:
            self.effect("release")
            wait_for("go")
            self.effect("released")
            raise

    async def compensating_branches(self):
        async def branch(name):
            try:
                await await_for(f"never {name}")
            except JobCancelled:
                await self.aeffect(f"release {name}")

        await asyncio.gather(branch("a"), branch("b"))
        await await_for("go")
        await asyncio.gather(self.aeffect("released a"), self.aeffect("released b"))

    def first_signal(self):
        decided = embedq.first("decided", signals=["go", "early"])
        return [decided, embedq.first("open", signals=["go", "never"])]

    def first_child(self):
        calls = [self.child.call(embedq.current_job().id)]
        winner = embedq.first("race", signals=["never"], calls=calls)
        wait_for("go")
        return winner

    async def ordered_outcomes(self):
        """The signals arrive in the reverse order of their waits, which a replay must repeat."""
        results = []

        async def branch(name):
            results.append(await await_for(name))
            await self.aeffect(f"got {name}")

        await asyncio.gather(branch("late"), branch("early"))
        await await_for("go")
        return results

    async def abandoned_wait(self):
        tasks = [asyncio.ensure_future(await_for(name)) for name in ("late", "early")]
        (winner,), (loser,) = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        return [winner.result(), await await_for("go")]

    def read_attempt(self):
        """The attempts start again after the wait, but a replay sees the earlier number."""
        attempt = embedq.current_job().attempt
        step("card", self.decline_once)
        wait_for("go")
        return attempt

    async def steps_in_threads(self):
        """The steps end in the reverse order of their calls, which a replay must repeat."""
        results, has_won = [], threading.Event()

        async def slow():
            work = partial(step, "slow", lambda: has_won.wait(60) and self.record("slow"))
            results.append(await asyncio.to_thread(work))

        async def fast():
            results.append(await asyncio.to_thread(self.effect, "fast"))
            await self.aeffect("got fast")
            has_won.set()

        await asyncio.gather(slow(), fast())
        await await_for("go")
        return results

    async def wait_in_memory(self, parent=None):
        """Polling keeps the run in memory, while its child needs the queue's only slot."""
        if parent is not None:
            self.effects.append(f"{parent}: child")
            return "child"
        call = self.jobs["wait_in_memory"].call(embedq.current_job().id)
        task = asyncio.ensure_future(agather("all", [call]))
        while not task.done():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await self.aeffect("gathered")
        return [task.result(), await await_for("go")]

    def repeated_signal(self, previous=None):
        """The signal of the first run is sent again during the second, with the same key."""
        month = wait_for("paid")
        if previous is None:
            embedq.continue_as(self.jobs["repeated_signal"].call(month))
        return [previous, month]

    def unset_fields(self, argument: Patch | None = None):
        """Return the fields that are set in an argument, the result of a step and a signal."""

        def load() -> Patch:
            self.record("load")
            return Patch(email=None)

        if argument is None:
            embedq.continue_as(self.jobs["unset_fields"].call(Patch(name=None)))
        patches = [argument, step("load", load), wait_for("patch", Patch)]
        wait_for("go")
        return [sorted(each.model_fields_set) for each in patches]

    def child_with_timeout(self):
        call = self.child.using(timeout="1d").call(embedq.current_job().id)
        return [*embedq.gather("all", [call]), wait_for("go")]

    at_most_once = sequential
    pending_cleanup = requested_cleanup = compensating
    pending_cleanup_of_branches = compensating_branches

    def suspend(self):
        """Run each workflow until it waits, then pause the queue. Return the ids by name."""
        handles = {name: job.enqueue() for name, job in self.jobs.items()}
        handles["one_of_two_signals"].signal("early", "early")
        self.await_suspension(handles)
        for name in handles.keys() & EARLY_SIGNALS:
            for signal in EARLY_SIGNALS[name]:
                handles[name].signal(signal, signal)
                self.await_suspension({name: handles[name]})
        if "repeated_signal" in handles:
            handles["repeated_signal"].signal("paid", "january", dedup_key="january")
        if "unset_fields" in handles:
            handles["unset_fields"].signal("patch", Patch(name=None))
        for name in handles.keys() & {"compensating", "compensating_branches"}:
            handles[name].cancel(cleanup=True)
        self.await_suspension(handles)
        self.broker.queue("q").pause()
        if "requested_cleanup" in handles:
            handles["requested_cleanup"].signal("resume")  # it has no open wait to interrupt
        for name, handle in handles.items():
            if "cleanup" in name:
                handle.cancel(cleanup=True)
        return {name: handle.id for name, handle in handles.items()}

    def await_idle(self):
        """Wait as `join` does, but not for the backoffs of steps."""
        assert self.broker.backend.admin.wait_idle(None, 60, False).busy is None

    def await_suspension(self, handles):
        self.await_idle()
        for name, handle in handles.items():
            while (status := handle.status()).state != "suspended":
                assert not status.finished, (name, status)
                self.await_idle()

    def finish(self, ids):
        """Send the remaining signals, and return the results by name."""
        handles = {name: self.broker.get_job(id_) for name, id_ in ids.items()}
        for handle in handles.values():
            handle.signal("more", "more")
            handle.signal("go", "went")
        if "repeated_signal" in handles:
            for month in ("january", "february"):
                handles["repeated_signal"].signal("paid", month, dedup_key=month)
        self.broker.queue("q").resume()
        results = dict.fromkeys(handles, CANCELLED)
        for name, handle in handles.items():
            with suppress(JobCancelled):
                results[name] = handle.result(60)
        return results


def main(path, role):
    broker = embedq.Broker(path, role=role, durability="normal")
    application = Application(broker, workflows_of(embedq.__version__), delay=3600)
    with broker:
        ids = application.suspend()
    json.dump({"ids": ids, "effects": application.effects}, sys.stdout)


if __name__ == "__main__":
    # Stored errors name their class, so it must have the module that the tests import.
    DeclinedError.__module__ = "tests.compat.journal_programs"
    sys.modules[DeclinedError.__module__] = sys.modules[__name__]
    main(*sys.argv[1:])
