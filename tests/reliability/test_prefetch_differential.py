"""Random programs have the same observable outcome by default as with `prefetch=1`."""

import itertools
import json
import os
import random
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from embedq import Broker
from embedq.errors import JobNotFound
from tests.reliability.harness import launcher
from tests.workers.process_app import until

pytestmark = pytest.mark.reliability

SCRIPT = Path(__file__).parent / "harness" / "scripted_consumer.py"
POOLS, KINDS, ROLES = ("thread", "task", "process"), ("consumer", "job"), ("host", "client")
#: These actions end the process, which is then started again.
EXITS = ("stop", "pause", "kill")
#: Each pool and kind has one case with a local role and one with the remote role.
CASES = [
    ("task", "job", "host", 0),
    ("thread", "consumer", "remote", 0),
    ("thread", "consumer", "host", 0),
    ("thread", "job", "client", 0),
    ("thread", "job", "remote", 0),
    ("task", "consumer", "client", 0),
    ("task", "consumer", "remote", 0),
    ("task", "job", "remote", 0),
    ("process", "consumer", "host", 0),
    ("process", "consumer", "remote", 0),
    ("process", "job", "client", 0),
    ("process", "job", "remote", 0),
]
CASES += [("thread", "consumer", "host", 1), ("process", "job", "client", 1)]
if os.environ.get("EMBEDQ_TEST_LONG"):
    CASES = list(itertools.product(POOLS, KINDS, (*ROLES, "remote"), range(5)))


def random_actions(rng, kind, role):
    """Return the action for each message number that has one. The last action is an exit."""
    names = ["stats", "peek", "cancel", "urgent", "ordered", "fail", "reject", "bound"]
    if role == "remote":  # with an explicit `prefetch`, other messages can overtake those of a key
        names.remove("ordered")
    if kind == "job":
        names += ["status", "running", "unique"]
    last, other = rng.sample(["stop", "pause"], 2)
    names += [*rng.choices(names, k=6), other]
    if role != "remote":  # where a kill also costs the messages with a permit an attempt
        names.append("kill")
    rng.shuffle(names)
    actions, number = {}, 0
    for name in [*names, rng.choice([last, last, "purge"])]:
        for action in (name, "fill") if name == "bound" else (name,):
            number += rng.randrange(6, 24)
            actions[number] = action
    return actions


def run(folder, role, **program):
    """Run a program to its last action, and return its trace and the final state."""
    folder.mkdir()
    actions = program["actions"]
    program = {"total": max(actions) + 20, "role": role, "retains": False, **program}
    (folder / "program.json").write_text(json.dumps(program))
    exits = [name for name in list(actions.values())[:-1] if name in EXITS]
    with ExitStack() as stack:
        broker = Broker(folder / "q.db", durability="normal")
        if role != "host":
            stack.enter_context(broker)
        for name in [*exits, None]:
            status = launcher.run([SCRIPT], cwd=folder, timeout=100)
            assert status == (-signal.SIGKILL if name == "kill" else 0)
            if role != "host":
                until(lambda: not any(group.leases for group in broker.backend.groups()))
        if role == "host":
            stack.enter_context(broker)
        return [*read_log(folder / "trace"), *final_state(broker, folder, program["kind"])]


def read_log(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def final_state(broker, folder, kind):
    queue = broker.queue("work")
    yield from (message.body for message in queue.peek(1000))
    yield from ((each.reason, each.detail, len(each.attempts)) for each in queue.dead.list())
    for id_ in json.loads((folder / "ids.json").read_text()) if kind == "job" else ():
        try:
            handle = broker.get_job(id_)
        except JobNotFound:
            yield "purged"
        else:
            status = handle.status()
            yield status.state, status.attempts, status.state == "succeeded" and handle.result(0)


def outcomes(folder, role, fault="", **program):
    """Return the outcome with prefetching, which is the default locally, and without it."""
    default = {"prefetch": 512} if role == "remote" else {}
    return [
        run(folder / name, role, options=options, fault=fault, **program)
        for name, options in {"default": default, "single": {"prefetch": 1}}.items()
    ]


@pytest.mark.parametrize(("pool", "kind", "role", "seed"), CASES)
def test_prefetching_changes_only_the_speed(tmp_path, pool, kind, role, seed):
    actions = random_actions(random.Random(f"{pool} {kind} {role} {seed}"), kind, role)
    default, single = outcomes(
        tmp_path, role, pool=pool, kind=kind, actions=actions, retains=seed % 2
    )
    assert default == single
    leased = read_log(tmp_path / "default" / "leased")
    assert [name for name, _ in leased] == list(actions.values())
    assert sum(count > 1 for _, count in leased) > len(actions) / 2, "too little was prefetched"


#: The action that exposes each fault, and a method that the fault replaces with a no-op.
FAULTS = {
    "kill": "embedq.ipc.progress.results.ResultFile.write",
    "peek": "embedq.broker.claims.prefetched.Prefetched.settle_finished",
    "cancel": "embedq.broker.claims.prefetched.Prefetched._recall",
}


@pytest.mark.parametrize("action", FAULTS)
def test_planted_fault_is_detected(tmp_path, action):
    fault = f"from unittest import mock; mock.patch({FAULTS[action]!r}, lambda *_: True).start()"
    actions = {12: action, 30: "stop"}
    default, single = outcomes(tmp_path, "host", fault, pool="thread", kind="job", actions=actions)
    assert default != single
