"""The JSON API with other processes: hosts, clients, `embedq web`, curl, Node and Schemathesis."""

import asyncio
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial

import httpx
import pytest
from click.testing import CliRunner

import embedq.web
from embedq import Broker
from embedq.broker.admin import Admin
from embedq.cli.commands.web import web
from embedq.cli.database import open_backend
from embedq.cli.options import GlobalOptions
from embedq.cli.program import program
from embedq.errors import NoHost
from embedq.web.api import JobApi
from embedq.web.application import Dashboard
from embedq.web.security import AccessPolicy
from embedq.web.source import FileSource
from tests import processes
from tests.docs.markdown import ROOT, blocks
from tests.platforms import needs
from tests.polling import wait_until
from tests.routes import every_store_and_route
from tests.web.api_harness import API, API_TOKEN, OPTIONS, Api, assert_problem, declare_shop
from tests.web.harness import TOKEN, Client, serve

pytestmark = pytest.mark.slow

HOST = """
import sys
from embedq import Broker

with Broker(sys.argv[1], role="host") as broker:
    broker.queue("orders").stats()
    print("ready", flush=True)
    sys.stdin.read()
"""
#: Unlike a client, `embedq web` does not wait for the host's server.
SERVED_HOST = HOST.replace('queue("orders").stats()', "wait_until_served()")
BLOCKS = list(blocks((ROOT / "docs/http-api.md").read_text("utf-8")))
#: The first example in each language.
GUIDE = {each.info: each.text for each in reversed(BLOCKS)}


@contextmanager
def python(*arguments, **options):
    """Start Python, and yield the process with its first line of output."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, *map(str, arguments)], **pipes, **options) as process:
        try:
            yield process, processes.line_of(process)
        finally:
            processes.kill(process)


@contextmanager
def standalone(location):
    """Provide the API as `embedq web` serves it."""
    source = FileSource(str(location), partial(open_backend, GlobalOptions(db=str(location))))
    with closing(source):
        yield Api(Client(Dashboard(source, AccessPolicy(**OPTIONS)), API).request)


@pytest.fixture
def reads(monkeypatch):
    """The outcomes of the API's attempts to read a job."""
    outcomes, find = [], JobApi._find

    def record(self, job_id):
        try:
            return find(self, job_id)
        finally:
            outcomes.append(sys.exception())

    monkeypatch.setattr(JobApi, "_find", record)
    return outcomes


@pytest.fixture(autouse=True)
def patient_observer(monkeypatch):
    monkeypatch.setattr("embedq.access.observer.TIMEOUT_S", 60)
    monkeypatch.setattr("embedq.web.api._HOST_TIMEOUT_S", 60)


@every_store_and_route
def test_client_without_the_jobs_runs_a_workflow(location, route):
    value = {"text": "\0é", "number": 10**40}
    with Broker(location) as worker:
        declare_shop(worker)
        with python(
            "-m",
            "embedq",
            "--db",
            location,
            "web",
            "--port=0",
            "--api-jobs=shop.*",
            env=os.environ | {"EMBEDQ_WEB_API_TOKEN": f"old {API_TOKEN}"},
        ) as (_, line):
            url = line.split()[-1].partition("/?")[0]
            assert API_TOKEN not in line
            with httpx.Client(base_url=url, headers=API, trust_env=False, timeout=90) as http:
                api = Api(http.request)
                wait_until(lambda: api.enqueue("shop.echo", key="k", args=[value]).is_success)
                echo = api.enqueue("shop.echo", key="k", args=[value]).json()
                assert (echo["duplicate"], api.status(echo["id"], 60)["result"]) == (True, value)
                job_id = api.enqueue("shop.approve", limit_key="tenant").json()["id"]
                assert api.signal(job_id, "approval", value).status_code == 200
                assert api.status(job_id, wait=60)["result"] == value
                delayed = api.enqueue("shop.approve", delay="1d").json()["id"]
                assert api.cancel(delayed).json()["state"] == "cancelled"
                assert_problem(api.enqueue("shop.missing"), 404, "job")
                assert_problem(api.enqueue("shop.echo", priority=10), 422, "priority")


@pytest.mark.parametrize("interface", ["asgi", "wsgi"])
def test_key_and_waiting_request_survive_a_failover(location, interface, reads):
    with python("-c", HOST, location) as (host, _), Broker(location) as broker:
        declare_shop(broker)
        waiting, api = (getattr(Api, interface)(broker) for _ in range(2))
        job_id = api.enqueue("shop.approve", key="k").json()["id"]
        with ThreadPoolExecutor() as pool:
            status = pool.submit(waiting.status, job_id, wait=60)
            wait_until(lambda: reads)
            host.kill()
            wait_until(lambda: api.signal(job_id, "approval", "yes").status_code != 503)
            assert status.result()["result"] == "yes"
        assert api.enqueue("shop.approve", key="k").json() == status.result() | {"duplicate": True}


def test_request_without_a_wait_slot_polls(broker, reads, monkeypatch):
    monkeypatch.setattr("embedq.jobs.handle._ASYNC_WAITS_MAX", 0)
    job = declare_shop(broker).approve.enqueue()
    with ThreadPoolExecutor() as pool:
        status = pool.submit(Api.asgi(broker).status, job.id, wait=60)
        wait_until(lambda: len(reads) > 1 or status.done())
        job.signal("approval", "yes")
        assert status.result()["result"] == "yes"


@every_store_and_route
@pytest.mark.parametrize("caller", ["request", "aresult"])
def test_host_ends_a_wait_that_its_client_has_abandoned(location, route, caller, monkeypatch):
    """Otherwise, the host keeps a task for each such wait."""
    monkeypatch.setattr("embedq.broker.jobs.waiting.WAIT_MAX_S", 3600)
    monkeypatch.setattr("embedq.web.api._MAX_WAIT_S", 3600)
    waits, wait = [], Admin._async_job_wait

    async def record_wait(self, seq, timeout):
        waits.append(asyncio.current_task())
        await wait(self, seq, timeout)

    monkeypatch.setattr(Admin, "_async_job_wait", record_wait)

    async def abandon_wait():
        transport = httpx.ASGITransport(embedq.web.app(client, **OPTIONS))
        async with httpx.AsyncClient(transport=transport, headers=API) as http:
            url = f"http://localhost/api/v1/jobs/{job.id}?wait=3600"
            task = asyncio.create_task(http.get(url) if caller == "request" else job.aresult())
            await asyncio.to_thread(wait_until, lambda: waits)
            task.cancel()
            await asyncio.wait([task])

    with Broker(location), Broker(location, role="client") as client:
        job = declare_shop(client).approve.enqueue()
        asyncio.run(abandon_wait())
        wait_until(waits[0].done)
        job.signal("approval", "yes")
        assert job.result(processes.TIMEOUT_S) == "yes"


@pytest.mark.parametrize("when_full", ["block", "drop_oldest"])
def test_client_repeats_a_key_in_a_full_queue(location, when_full):
    with Broker(location) as broker, standalone(location) as api:
        declare_shop(broker).approve.using(delay="1d").enqueue()
        broker.queue("shop.approve", max_length=2, when_full=when_full)
        broker.wait_until_served()
        first, repeat = (api.enqueue("shop.approve", key="k", delay="1d") for _ in range(2))
        assert repeat.json() == first.json() | {"duplicate": True}
        assert [each.state for each in broker.jobs.list()] == ["delayed"] * 2


def test_standalone_server_waits_for_a_host_but_never_becomes_one(location, reads):
    with Broker(location) as broker:
        job_id = declare_shop(broker).approve.enqueue().id
    with standalone(location) as api, ThreadPoolExecutor() as pool:
        for response in (api.enqueue("shop.approve"), api.request("GET", f"/jobs/{job_id}")):
            assert_problem(response, 503)
            assert str(location) not in response.text
            assert "start the application" in response.json()["detail"]
        with python("-c", SERVED_HOST, location):
            assert api.enqueue("shop.add", args=[1, 2]).status_code == 201  # its queue is stored
            reads.clear()
            status = pool.submit(api.status, job_id, wait=60)
            wait_until(lambda: reads)
        with Broker(location) as broker:
            declare_shop(broker)
            broker.get_job(job_id).signal("approval", "yes")
            assert status.result()["result"] == "yes"


def test_job_whose_worker_has_never_started_gives_503(path):
    with closing((broker := Broker(path)).holder):
        declare_shop(broker).echo.enqueue(1)
        broker.wait_until_served()
        with standalone(path) as api:
            assert_problem(api.enqueue("shop.add", args=[1, 2]), 503)  # its queue is unknown


@needs("SIGSTOP")
def test_frozen_host_gives_503(path, monkeypatch):
    with python("-c", HOST, path, start_new_session=True) as (host, _), standalone(path) as api:
        wait_until(lambda: api.enqueue("shop.add").status_code == 404)
        monkeypatch.setattr("embedq.web.api._HOST_TIMEOUT_S", 0.1)
        processes.suspend(host)
        assert_problem(api.enqueue("shop.add"), 503)


@needs("SIGSTOP")
@pytest.mark.parametrize("interface", ["asgi", "wsgi"])
def test_enqueue_on_a_frozen_host_gives_503_and_repeats_store_nothing(
    path, monkeypatch, interface
):
    with python("-c", HOST, path, start_new_session=True) as (host, _):
        broker = Broker(path, role="client")
        with closing(broker.holder):
            declare_shop(broker)
            enqueue = partial(getattr(Api, interface)(broker).enqueue, "shop.echo")
            assert enqueue(args=["before"]).status_code == 201
            with monkeypatch.context() as patch:
                patch.setattr("embedq.web.api._HOST_TIMEOUT_S", 0.1)
                processes.suspend(host)
                first = enqueue(key="k", args=["first"])
                assert_problem(first, 503)
                assert "may still be stored" in first.json()["detail"]
                for _ in range(2):
                    assert_problem(enqueue(args=["refused"]), 503)
            host.send_signal(signal.SIGCONT)
            wait_until(lambda: enqueue(key="k", args=["first"]).status_code == 201)
            assert [each.args for each in broker.jobs.list()] == [["first"], ["before"]]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--api-token=short", "--api-jobs=*", "--host=0.0.0.0"], "at least 16"),
        (["--api-token=short"], "api_jobs"),
        (["--api-jobs=*"], "EMBEDQ_WEB_API_TOKEN"),
    ],
)
def test_command_refuses_incomplete_options(path, arguments, text):
    result = CliRunner().invoke(web, ["--db", path, *arguments], **program.context_settings)
    assert text in f"{result.exception} {result.output}"


@pytest.mark.parametrize(
    ("language", "command"),
    [
        pytest.param("sh", ["sh", "-e"], marks=pytest.mark.system("curl", "jq")),
        pytest.param("js", ["node", "--input-type=module"], marks=pytest.mark.system("node")),
    ],
)
def test_example_of_the_guide_approves_a_workflow(tmp_path, monkeypatch, language, command):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EMBEDQ_WEB_TOKEN", TOKEN)
    monkeypatch.setenv("EMBEDQ_WEB_API_TOKEN", API_TOKEN)
    module = {"__name__": "shop"}
    exec(GUIDE["python no-run"], module)
    # Each route fails once with 503, and the first wait ends before the job does.
    failed, waits, dispatch = set(), [], JobApi._dispatch

    async def dispatch_with_faults(self, request, path):
        if path not in failed:
            failed.add(path)
            raise NoHost("no process hosts the database", hint="start the application")
        document = await dispatch(self, request, path)
        waits.extend(request.query_params.getlist("wait"))
        return document if len(waits) > 1 else document | {"state": "running", "result": None}

    monkeypatch.setattr(JobApi, "_dispatch", dispatch_with_faults)
    with serve(module["app"]) as url:
        env = os.environ | {"API": f"{url}/queues/api/v1", "no_proxy": "127.0.0.1"}
        done = processes.run(
            command, input=GUIDE[language], env=env, text=True, capture_output=True, check=True
        )
    assert "refunded 17" in done.stdout
    assert set(waits) == {"20"}


HOOKS = """
import re, schemathesis

@schemathesis.hook
def before_call(context, case, **options):
    # With random names and ids, the requests would end with 404.
    if re.fullmatch("[0-9a-f]{32}", str((case.path_parameters or {}).get("id"))):
        case.path_parameters["id"] = IDS[case.path.count("/")]
    name = case.body.get("job") if isinstance(case.body, dict) else None
    if isinstance(name, str) and 0 < len(name) <= 255:
        case.body["job"] = "shop.any"
"""
# The schema cannot express all rules, such as the syntax of a duration or the exclusive options.
CONFIG = """
[checks.positive_data_acceptance]
expected-statuses = ["2xx", "404", "409", "422"]
"""


@pytest.mark.long
@pytest.mark.system
def test_schemathesis_finds_no_failure(broker, tmp_path):
    pytest.importorskip("jsonschema_rs")  # installed with Schemathesis, which is slow to import
    job = broker.job(name="shop.any")(lambda *args, **kwargs: args)
    signalled, cancelled = (job.using(delay="1d").enqueue() for _ in range(2))
    ids = {2: job.enqueue().id, 3: cancelled.id, 4: signalled.id}  # by the length of the route
    (tmp_path / "hooks.py").write_text(f"{HOOKS}\nIDS = {ids}")
    (tmp_path / "schemathesis.toml").write_text(CONFIG)
    with serve(embedq.web.app(broker, **OPTIONS)) as url:
        command = [sys.executable, "-m", "schemathesis.cli", "run", f"{url}/api/v1/openapi.json"]
        options = ["--seed=1", "--max-examples=15", "--checks=all", "--generation-database=none"]
        done = processes.run(
            [
                *command,
                *options,
                "--suppress-health-check=all",
                f"--header=Authorization: Bearer {API_TOKEN}",
            ],
            cwd=tmp_path,
            env=os.environ | {"SCHEMATHESIS_HOOKS": "hooks", "no_proxy": "127.0.0.1"},
            timeout=240,
            text=True,
            capture_output=True,
        )
    assert done.returncode == 0, done.stdout + done.stderr
    assert len(broker.jobs.list(name="shop.any")) > 2
    assert (bool(signalled.status().signals), cancelled.status().state) == (True, "cancelled")
