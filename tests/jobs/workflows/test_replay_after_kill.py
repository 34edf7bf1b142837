"""Final failures and the digests of the code survive a killed process, in every pool."""

import subprocess
import sys

import pytest

PROGRAM = """
import contextlib, os, pathlib, sys, embedq
broker, log = embedq.Broker("app.db", durability="normal"), pathlib.Path("effects")

def effect(name):
    is_first = name not in log.read_text()
    log.write_text(f"{log.read_text()} {name}")
    if is_first and name == "card":
        raise ConnectionError
    if is_first and name == "invoice":
        os.kill(os.getpid(), 9)

@broker.job(name="order", OPTIONS)
def order():
    embedq.step("NAME", effect, "reserve")
    with contextlib.suppress(ConnectionError):
        return embedq.step("card", effect, "card")
    embedq.step("invoice", effect, "invoice")
    embedq.wait_for("paid")

if __name__ == "__main__":
    with broker:
        handle = broker.get_job((broker.jobs.list() or [order.enqueue()])[0].id)
        if "paid" in sys.argv:
            handle.signal("paid")
        broker.join(60)
        print(handle.status().state)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", ["", "pool='process', concurrency=1"], ids=["thread", "process"]
)
def test_killed_job_keeps_its_branch_and_notices_a_renamed_step(tmp_path, options):
    def run(name, *arguments):
        source = PROGRAM.replace("OPTIONS", options).replace("NAME", name)
        (tmp_path / "shop.py").write_text(source, encoding="utf-8")
        command = [sys.executable, "-B", "shop.py", *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False, timeout=120)
        return done.stdout.decode().strip()

    (effects := tmp_path / "effects").touch()
    run("reserve")
    assert run("reserve") == "suspended"
    assert run("hold", "paid") == "failed"
    assert effects.read_text(encoding="utf-8").split() == ["reserve", "card", "invoice", "invoice"]
