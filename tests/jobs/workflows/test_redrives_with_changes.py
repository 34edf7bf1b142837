"""Changed code continues a failed job, unless it has renamed a finished step."""

import pytest

from embedq import JobFailed, RetryPolicy
from embedq.jobs.workflows import starts
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.deployments import Deployment
from tests.jobs.workflows.redrives import failed, redrive

FIX = ('"bug"', '"fix"')
FAN_OUTS = {
    "semaphore": """
        async def job():
            semaphore, version = asyncio.Semaphore(1), "bug"
            async def item(n):
                async with semaphore:
                    await astep(f"load-{n}", flaky if n == 0 else int)
                    await asyncio.gather(astep(f"send-{n}", do, n))
            errors = await asyncio.gather(*map(item, range(3)), return_exceptions=True)
            for error in filter(None, errors): raise error
    """,
    "pool": """
        from concurrent.futures import ThreadPoolExecutor
        def job():
            context, version = current_job(), "bug"
            def item(n):
                context.step(f"load-{n}", flaky if n == 0 else int)
                context.step(f"send-{n}", do, n)
            with ThreadPoolExecutor(1) as pool: futures = [pool.submit(item, n) for n in range(3)]
            for each in futures: each.result()
    """,
}


@pytest.fixture
def code(app, sandbox_storage, box, monkeypatch, short_waits):
    monkeypatch.setattr(starts, "OTHER_THREADS_S", 0.05)
    return Deployment(app, monkeypatch, retry=RetryPolicy(max_attempts=1))


@pytest.mark.parametrize("is_renamed", [False, True])
@pytest.mark.parametrize("shape", FAN_OUTS)
def test_fix_continues_the_failed_items_of_a_fan_out(app, box, code, shape, is_renamed):
    source = FAN_OUTS[shape]
    handle = failed(box, code.deploy(source, flaky=Service(1)).enqueue())
    code.deploy(source.replace(*(("send-", "post-") if is_renamed else FIX)), flaky=Service())
    assert redrive(app, box, handle).state == ("failed" if is_renamed else "succeeded")
    assert code.effects == [1, 2, 0]


@pytest.mark.parametrize("call", ["await work()", "await asyncio.gather(work())"])
def test_step_that_moves_behind_the_failed_one_cannot_be_renamed(app, box, code, call):
    source = f"async def work(): %s; %s\nasync def job(): {call}"
    charge, reserve = 'await astep("charge", do, "charge")', 'await astep("reserve", flaky)'
    handle = failed(box, code.deploy(source % (charge, reserve), flaky=Service(1)).enqueue())
    code.deploy(source % (reserve, charge.replace("charge", "pay", 1)), flaky=Service())
    assert (redrive(app, box, handle).state, code.effects) == ("failed", ["charge"])


def test_worker_that_resumes_an_item_cannot_rename_the_steps_of_the_next(app, box, code):
    source = """
        async def job():
            items = iter(range(3))
            async def work():
                for n in items:
                    await astep(f"load-{n}", flaky if n == 0 else int)
                    await astep(f"send-{n}", do, n)
            errors = await asyncio.gather(*(work() for _ in range(2)), return_exceptions=True)
            for error in filter(None, errors): raise error
    """
    handle = failed(box, code.deploy(source, flaky=Service(1)).enqueue())
    code.deploy(source.replace("send-", "post-").replace("(2)", "(1)"), flaky=Service())
    assert (redrive(app, box, handle).state, code.effects) == ("failed", [1, 2, 0])


FALLBACK = """
    def job():
        version = "bug"
        try: step("card", card)
        except ConnectionError: step("invoice", do, "invoice")
        step("mail", do, "mail")
        step("ship", ship)
        wait_for("go")
        step("end", do, "end")
"""


@pytest.mark.parametrize("is_renamed", [False, True])
def test_fix_continues_after_a_reopened_step(app, box, code, is_renamed):
    handle = failed(box, code.deploy(FALLBACK, card=Service(1), ship=Service(1)).enqueue())
    change = ('step("mail"', 'step("post"') if is_renamed else FIX
    code.deploy(FALLBACK.replace(*change), card=Service(), ship=Service())
    redrive(app, box, handle, reopen=["card"])
    if is_renamed:
        with pytest.raises(JobFailed, match="'post'"):
            handle.result()
    else:
        handle.signal("go")
        handle.result()
    assert code.effects == ["invoice", "mail", "end"][: 2 if is_renamed else 3]


def test_step_inside_a_failed_step_cannot_be_renamed(app, box, code):
    source = """
        def pay(): step("charge", do, "charge"); flaky()
        def job(): step("outer", pay)
    """
    handle = failed(box, code.deploy(source, flaky=Service(1)).enqueue())
    code.deploy(source.replace('step("charge"', 'step("pay"'), flaky=Service())
    assert (redrive(app, box, handle).state, code.effects) == ("failed", ["charge"])


def test_accepted_change_is_not_refused_again(app, box, code):
    source = """
        def job():
            step("charge", do, "charge"); wait_for("go"); wait_for("again"); step("end", do, "bug")
    """
    handle = code.deploy(source).enqueue()
    box.run_until_idle()
    code.deploy(source := source.replace("charge", "pay"))
    handle.signal("go")
    assert redrive(app, box, failed(box, handle), accept_changes=True).state == "suspended"
    code.deploy(source.replace(*FIX))
    handle.signal("again")
    handle.result()
    assert code.effects == ["charge", "pay", "fix"]


@pytest.mark.parametrize("first", ["pass", "step('first', int)"])
def test_patched_is_false_after_a_rollback_has_passed_it(app, box, code, first):
    old = f"def job():\n {first}\n step('charge', do, 'charge')\n wait_for('go')"
    new = old.replace("step('charge'", "step('hold', hold) if patched('hold') else step('charge'")
    handle = failed(box, code.deploy(new, hold=(hold := Service(1))).enqueue())
    code.deploy(old)
    assert redrive(app, box, handle).state == "suspended"
    code.deploy(new, hold=hold)
    handle.signal("go")
    handle.result()
    assert (code.effects, hold.calls) == (["charge"], 1)
