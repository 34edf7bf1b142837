"""Changed code cannot replace a finished step, and `patched` changes a workflow safely."""

from textwrap import dedent

import pytest

import embedq
from embedq import JobFailed
from embedq.jobs.workflows import code_changes, concurrency, starts
from embedq.jobs.workflows.code_digest import digest
from tests.cli.conftest import Command
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.deployments import Deployment
from tests.jobs.workflows.redrives import redrive
from tests.processes import TIMEOUT_S

CHARGE = 'step("charge", do, "charge")'
SHAPES = {
    "job": f"def job(): {CHARGE}; wait_for('go')",
    "helper": f"def pay(): {CHARGE}\ndef job(): pay(); wait_for('go')",
    "method": f"class Shop:\n def __pay(self): {CHARGE}\n def pay(self): self.__pay()\n"
    "def job(): Shop().pay(); wait_for('go')",
    "closure": f"def make():\n def pay(): {CHARGE}\n return pay\n"
    "def job(): make()(); wait_for('go')",
    "decorated": f"@contextlib.contextmanager\ndef paid(): yield {CHARGE}\n"
    "def job():\n with paid(): wait_for('go')",
    "nested": f"def pay(): {CHARGE}; wait_for('go')\ndef job(): step('outer', pay)",
    "async": f"async def job(): await a{CHARGE}; await await_for('go')",
    "task": f"async def pay(): await asyncio.gather(a{CHARGE}, astep('log', int))\n"
    "async def job(): await pay(); await await_for('go')",
    "thread": 'async def pay(): await asyncio.to_thread(step, "charge", do, "charge")\n'
    "async def job(): await pay(); await await_for('go')",
    "coroutine": f"def pay(): return a{CHARGE}\n"
    "async def job(): await pay(); await await_for('go')",
    "event loop": f"async def run(*args): await astep(*args)\n"
    f"def pay(): asyncio.run(run{CHARGE[4:]})\ndef job(): pay(); wait_for('go')",
    "pool": "from concurrent.futures import ThreadPoolExecutor as Pool\ndef pay():\n"
    ' with Pool() as pool: pool.submit(current_job().step, "charge", do, "charge").result()\n'
    "def job(): pay(); wait_for('go')",
    "table": f"ways = dict(card=lambda: {CHARGE})\ndef job(): ways['card'](); wait_for('go')",
    "default": 'def pay(name="charge", do=do): step(name, do, "charge")\n'
    "def job(): pay(); wait_for('go')",
}


@pytest.fixture
def code(app, sandbox_storage, box, monkeypatch):
    monkeypatch.setattr(starts, "OTHER_THREADS_S", 0.05)
    return Deployment(app, monkeypatch)


def resume(box, code, old, new, **names):
    handle = code.deploy(old, **names).enqueue()
    box.run_until_idle()
    assert handle.status().state == "suspended"
    code.deploy(new, **names)
    handle.signal("go")
    box.run_until_idle()
    return handle


@pytest.mark.parametrize("is_frozen", [False, True])
def test_data_that_selects_another_lambda_is_no_change(box, code, monkeypatch, is_frozen):
    if is_frozen:  # `gc.freeze()` hides objects, and cannot be undone for only some of them
        monkeypatch.setattr("gc.get_referrers", lambda *_: [])
    source = (
        "ways = [lambda: step('card', do, 'card'), lambda: step('cash', do, 'cash')]\n"
        "def job(): ways[runs() - 1](); wait_for('go')"
    )
    resume(box, code, source, source, runs=Service()).result()
    assert code.effects == ["card", "cash"]


@pytest.mark.parametrize("remedy", ["restore", "accept"])
@pytest.mark.parametrize("shape", SHAPES)
def test_renamed_step_is_a_dead_letter(app, box, code, shape, remedy):
    old = SHAPES[shape]
    handle = resume(box, code, old, old.replace('"charge", do', '"pay", do'))
    with pytest.raises(JobFailed, match=r"(?s)'pay'.*'charge'.*--accept-changes"):
        handle.result()
    assert (redrive(app, box, handle).state, code.effects) == ("failed", ["charge"])
    if remedy == "restore":
        code.deploy(old)
    status = redrive(app, box, handle, accept_changes=remedy == "accept")
    assert (status.state, len(code.effects)) == ("succeeded", 1 + (remedy == "accept"))


CONSTANTS = {
    "global": ('NAME = "charge"', "NAME"),
    "prefix": ('NAME = "charge"', 'f"{NAME}-1"'),
    "numbered": ('NAME = "charge"', 'f"{NAME}1"'),
    "class": ('class Steps: PAY = "charge"', "Steps.PAY"),
    "enum": ('import enum\nclass Steps(enum.Enum): PAY = "charge"', "Steps.PAY.value"),
    "module": ('steps = type(asyncio)("steps")\nsteps.PAY = "charge"', "steps.PAY"),
}


@pytest.mark.parametrize("kind", CONSTANTS)
def test_changed_constant_does_not_repeat_the_step_that_it_names(app, box, code, kind):
    definition, name = CONSTANTS[kind]
    old = f"{definition}\ndef pay(): step({name}, do, 1)\ndef job(): pay(); wait_for('go')"
    handle = resume(box, code, old, old.replace("charge", "pay"))
    with pytest.raises(JobFailed, match=r"(?s)'pay.*'charge.*--accept-changes"):
        handle.result()
    assert code.effects == [1]
    assert redrive(app, box, handle, accept_changes=True).state == "succeeded"


@pytest.mark.parametrize("text", ["first", "ai", "mai", "il"])
def test_constant_that_names_no_step_is_not_part_of_the_code(box, code, text):
    old = f'HOST, PREFIX = "{text}", "mail-"\n' + dedent(DATA).replace(
        "step(name, do, name)", "HOST and step(PREFIX + name, do, name)"
    )
    handle = resume(box, code, old, old.replace(f'"{text}"', '"second"'), sent=code.effects)
    assert (handle.result(), code.effects) == (True, ["a", "b", "c"])


@pytest.mark.parametrize("shape", SHAPES)
def test_steps_can_be_appended(box, code, shape):
    old = SHAPES[shape]
    new = old.replace("await_for('go')", "await_for ('go'); await astep('mail', do, 'mail')")
    new = new.replace("wait_for('go')", "wait_for('go'); step('mail', do, 'mail')")
    assert resume(box, code, old, new).status().state == "succeeded"
    assert code.effects == ["charge", "mail"]


def test_change_in_another_module_counts_although_it_no_longer_calls_a_step(box, code):
    source = "import billing\ndef job(): billing.first(); billing.second(); wait_for('go')"
    code.module("billing", f"def first(): {CHARGE}\ndef second(): pass")
    handle = code.deploy(source).enqueue()
    box.run_until_idle()
    code.module("billing", "def first(): pass\ndef second(): step('pay', do, 'pay')")
    code.deploy(source)
    handle.signal("go")
    with pytest.raises(JobFailed, match="code has changed"):
        handle.result()


def test_override_of_an_inherited_method_is_a_change(box, code):
    old = f"class Flow:\n def pay(self): {CHARGE}\nclass Order(Flow): pass\n"
    old += "def job(): Order().pay(); wait_for('go')"
    new = old.replace(" pass", "\n def pay(self): step('pay', do, 'pay')")
    with pytest.raises(JobFailed, match="code has changed"):
        resume(box, code, old, new).result()


def test_import_from_another_module_is_a_change(box, code):
    code.module("cards", f"def pay(): {CHARGE}")
    code.module("wallets", "def pay(): step('pay', do, 'pay')")
    old = "from cards import pay\ndef job(): pay(); wait_for('go')"
    with pytest.raises(JobFailed, match="code has changed"):
        resume(box, code, old, old.replace("cards", "wallets")).result()


def test_data_can_choose_another_method_with_the_same_name(box, code):
    source = """
        class Mail:
            def send(self): step("mail", do, "mail")
        class Text(Mail):
            def send(self): step("text", do, "text")
        def job(): (Text if sent else Mail)().send(); wait_for("go")
    """
    resume(box, code, source, source, sent=code.effects).result()
    assert code.effects == ["mail", "text"]


def test_refusal_ends_the_other_new_steps(box, code, caplog, monkeypatch):
    monkeypatch.setattr(concurrency, "CONCURRENT_STEPS_S", 1)
    old = "async def job():\n await asyncio.gather(*(astep(f'charge-{n}', int) for n in 'ab'))\n"
    old += " await await_for('go')"
    with pytest.raises(JobFailed, match="code has changed"):
        resume(box, code, old, old.replace("charge", "pay")).result()
    assert "still running" not in caplog.text


def test_inserted_wait_is_a_dead_letter(box, code):
    new = f"def job(): sleep('pause', 1); {CHARGE}; wait_for('go')"
    with pytest.raises(JobFailed, match="'pause'"):
        resume(box, code, SHAPES["job"], new).result()


def test_steps_inside_a_finished_step_are_not_missed(box, code):
    old = f"def pay(): {CHARGE}; sleep('s', 0)\ndef job(): step('outer', pay); wait_for('go')"
    new = f"{old}; step('mail', int); return patched('late')"
    assert resume(box, code, old, new).result() is True


def test_new_step_waits_for_the_replay_of_other_tasks(box, code):
    old = """
        async def other():
            await astep("a", do, "a"); await asyncio.sleep(0.05); await astep("b", do, "b")
        async def job():
            results = await asyncio.gather(astep("flaky", flaky), other(), return_exceptions=True)
            if isinstance(results[0], Exception):
                raise results[0]
    """
    handle = code.deploy(old, flaky=Service(1)).enqueue()
    box.run_until_idle()
    code.deploy(old + "        return 'new'", flaky=Service())
    assert (handle.result(), code.effects) == ("new", ["a", "b"])


def test_reopened_entries_are_known_to_changed_code(app, box, code):
    old = f"""
        def job():
            {CHARGE}
            with contextlib.suppress(TimeoutError): wait_for("go", timeout=1)
            step("mail", do, "mail")
            raise Reject
    """
    handle = code.deploy(old).enqueue()
    box.advance("1h")
    code.deploy(old.replace("raise Reject", "return 1"))
    assert redrive(app, box, handle, reopen=["charge", "go"]).state == "suspended"


DATA = """
    def mail(name): step(name, do, name)
    def job():
        for name in [each for each in "abc" if each not in sent][:2]: mail(name)
        wait_for("go")
        return patched("data")
"""


@pytest.mark.parametrize("change", ["none", "layout", "python", "no digest"])
def test_names_can_come_from_data_while_the_code_counts_as_unchanged(
    box, code, monkeypatch, change
):
    new = DATA
    if change == "layout":
        new = "\n\n" + DATA.replace("job():", "job():  # comment\n\n        'Docstring.'")
    elif change != "none":
        new = DATA.replace("[:2]", "[:3]")
    with monkeypatch.context() as patch:
        if change == "python":
            patch.setattr(code_changes, "PYTHON", "another")
        elif change == "no digest":
            patch.setattr(code_changes.CodeRecord, "unsaved", lambda _: None)
        handle = code.deploy(DATA, sent=code.effects).enqueue()
        box.run_until_idle()
    code.deploy(new, sent=code.effects)
    handle.signal("go")
    assert (handle.result(), code.effects) == (True, ["a", "b", "c"])


def test_later_change_is_compared_with_the_code_that_ran_last(box, code):
    second = SHAPES["job"] + "; step('mail', do, 'mail'); wait_for('again')"
    handle = resume(box, code, SHAPES["job"], second)
    code.deploy(SHAPES["job"] + "; step('post', do, 'post')")
    handle.signal("again")
    with pytest.raises(JobFailed, match=r"'post'.*'mail'"):
        handle.result()


PATCHED = """
    async def pay():
        if patched("capture"): await astep("capture", do, "capture")
        else: await astep("charge", do, "charge")
    async def job():
        await asyncio.gather(pay()) if in_task else await pay()
        await await_for("go")
        late = patched("late")
        await asleep("pause", 1)
        return [patched("capture"), late, patched("late")]
"""
UNPATCHED = """
    async def pay(): await astep("charge", do, "charge")
    async def job():
        await asyncio.gather(pay()) if in_task else await pay()
        await await_for("go")
"""


@pytest.mark.parametrize("mode", ["def", "async", "task", "no digest"])
def test_patched_is_false_only_where_the_job_had_passed(box, code, monkeypatch, mode):
    def written(source):
        if mode != "def":
            return source
        source = source.replace("await asyncio.gather(pay()) if in_task else await ", "")
        return source.replace("async ", "").replace("await a", "")

    with monkeypatch.context() as patch:
        if mode == "no digest":
            patch.setattr(code_changes.CodeRecord, "unsaved", lambda _: None)
        old = code.deploy(written(UNPATCHED), in_task=mode == "task").enqueue()
        box.run_until_idle()
    new = code.deploy(written(PATCHED), in_task=mode == "task").enqueue()
    box.run_until_idle()
    for handle in (old, new):
        handle.signal("go")
    assert (old.result(), new.result()) == ([False, True, True], [True] * 3)
    assert code.effects == ["charge", "capture"]


def test_patched_in_a_function_that_had_no_steps(box, code):
    old = "def check(): pass\ndef job(): check(); wait_for('go')"
    new = old.replace("pass", "patched('check') and step('check', do, 'check')")
    assert (resume(box, code, old, new).status().state, code.effects) == ("succeeded", [])


def test_continue_as_forgets_the_answers_and_the_digests(box, code):
    new = """
        def job():
            if patched("new"): return step("new", do, "new")
            step("charge", do, "charge"); wait_for("go"); continue_as(current_job().job.call())
    """
    assert resume(box, code, SHAPES["job"], new).status().state == "succeeded"
    assert code.effects == ["charge", "new"]


def test_patched_is_true_outside_a_job():
    assert embedq.patched("any") is True
    with pytest.raises(embedq.InvalidName):
        embedq.patched("")


def test_command_accepts_changes(app, path, monkeypatch):
    code = Deployment(app, monkeypatch)
    job = code.deploy(SHAPES["job"])
    with app:
        handle = job.enqueue()
        app.join(TIMEOUT_S)
        code.deploy(SHAPES["job"].replace("charge", "pay"))
        handle.signal("go")
        app.join(TIMEOUT_S)
        Command(path).ok("jobs", "redrive", handle.id, "--accept-changes")
        handle.result(TIMEOUT_S)
    assert code.effects == ["charge", "pay"]


def test_digest_depends_only_on_what_a_function_does():
    def digest_of(source):
        exec(source, names := {})
        return digest(names["f"].__code__)

    source = "def f(x):\n class A: pass\n try: g(x in {'a', 'b'}, lambda: 1)\n except E: pass"
    moved = "\n\n" + source.replace("try: ", "try:\n\n  ").replace("'a', 'b'", "'b', 'a'")
    assert digest_of(source) == digest_of(moved)
    call = "def f(x, y):\n for z in x: y = z; g(y, x, z)"
    assert digest_of(call) == digest_of(
        call.replace(", ", ",\n").replace(": y = z; ", ":\n  y = z\n  ")
    )
    changes = [("'a'", "'c'"), ("1", "True"), ("g(", "h("), ("E:", "F:")]
    assert len({digest_of(source.replace(*each)) for each in [*changes, ("", "")]}) == 5
