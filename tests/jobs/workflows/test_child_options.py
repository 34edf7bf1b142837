"""The error of a parent leads to the descendant that needs an option of `redrive`."""

import re

import pytest

from embedq import JobFailed, gather
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.deployments import Deployment
from tests.jobs.workflows.redrives import redrive

FINAL = """
    def job():
        try:
            step("ship", flaky)
        finally:
            step("unlock", int)
"""
WAITING = """
    def job():
        step("charge", int)
        sleep("pause", "1h")
"""


def above(app, child, depth):
    def parent(job):
        return lambda: gather("work", [job.call()])

    for level in range(depth):
        child = app.job(parent(child), name=f"level-{level}")
    return child


@pytest.mark.parametrize("depth", [1, 4])
@pytest.mark.parametrize("option", ["--reopen", "--accept-changes"])
def test_following_the_hint_of_the_outermost_job_succeeds(app, box, monkeypatch, option, depth):
    code = Deployment(app, monkeypatch)
    leaf = code.deploy(FINAL if option == "--reopen" else WAITING, flaky=Service(1))
    handle = above(app, leaf, depth).enqueue()
    box.run_until_idle()
    if option == "--accept-changes":
        code.deploy(WAITING.replace("charge", "bill"))
    with pytest.raises(JobFailed) as raised:
        handle.result()
    id_, error = handle.id, raised.value
    while named := re.search(r"read the error of job (\w+)", str(error).partition("\n")[0]):
        with pytest.raises(JobFailed) as raised:
            app.jobs.get(named[1]).result()
        id_, error = named[1], raised.value
    assert f"with {option}" in str(error)
    options = {"reopen": ["ship"]} if option == "--reopen" else {"accept_changes": True}
    assert app.jobs.redrive([id_], **options) == [id_]
    redrive(app, box, handle)
    handle.result()
