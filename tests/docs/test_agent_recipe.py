"""The LLM agent of docs/recipes.md, with the `openai` client and a mock server on loopback."""

import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from embedq import JobFailed
from tests import processes
from tests.docs.recipes import source_of

pytestmark = pytest.mark.slow

SOURCE = source_of("An LLM agent with tools and approval")
SCHEMAS = [{"type": "function", "function": {"name": name}} for name in ("lookup", "refund")]
ANSWER = {"role": "assistant", "content": "done"}
NOT_APPROVED = "error: the call was not approved"


def tool_calls(*tools):
    """Return a reply that calls tools. Every reply uses the same ids, as some servers do."""
    calls = [
        {"id": f"call_{index}", "type": "function", "function": {"name": name, "arguments": text}}
        for index, (name, text) in enumerate(tools)
    ]
    return {"role": "assistant", "content": None, "tool_calls": calls}


LOOKUPS = tool_calls(("lookup", '{"order": 1}'), ("lookup", '{"order": 2}'))
REFUND = tool_calls(("refund", '{"order": 2}'))


class Completions(BaseHTTPRequestHandler):
    """Send the server's next reply: a message, or the status and the headers of an error."""

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append(request["messages"])
        reply = self.server.replies.pop(0)
        if isinstance(reply, dict):  # the client's classes do not list this finish_reason
            choice = {"index": 0, "finish_reason": "eos", "message": reply}
            status, headers, body = 200, {}, {"object": "chat.completion", "choices": [choice]}
        else:
            (status, headers), body = reply, {"error": {"message": "refused"}}
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        for name, value in {"Content-Length": str(len(data)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


@pytest.fixture
def server(monkeypatch):
    with HTTPServer(("127.0.0.1", 0), Completions) as server:
        server.requests, server.replies = [], []
        monkeypatch.setenv("LLM_URL", f"http://127.0.0.1:{server.server_port}/v1")
        monkeypatch.setenv("LLM_KEY", "dummy")
        monkeypatch.setenv("LLM_MODEL", "mock")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server
        server.shutdown()
        thread.join(processes.TIMEOUT_S)


@pytest.fixture
def shop(server, sandbox, load):
    shop = load(
        SOURCE,
        TOOL_SCHEMAS=SCHEMAS,
        lookup=Mock(side_effect=lambda order: {"total": 10 * order}),
        refund=Mock(return_value="refunded"),
        notify=Mock(return_value=None),
    )
    with shop.client:
        yield shop


def result_of(index, content):
    return {"role": "tool", "tool_call_id": f"call_{index}", "content": content}


def conversation(refund_result):
    return [
        {"role": "user", "content": "help"},
        LOOKUPS,
        result_of(0, '{"total": 10}'),
        result_of(1, '{"total": 20}'),
        REFUND,
        result_of(0, refund_result),
    ]


@pytest.mark.parametrize("decision", [True, False, None], ids=["approved", "refused", "timeout"])
def test_refund_runs_only_after_its_approval(server, shop, decision):
    server.replies += [LOOKUPS, REFUND, ANSWER]
    handle = shop.agent.enqueue("help")
    shop.broker.join()
    [(job_id, signal, tool)] = [each.args for each in shop.notify.mock_calls]
    assert (tool["name"], handle.status().state) == ("refund", "suspended")
    if decision is not None:
        shop.broker.get_job(job_id).signal(signal, decision)
    assert handle.result("4d") == "done"
    assert shop.lookup.mock_calls == [call(order=1), call(order=2)]
    assert shop.refund.mock_calls == ([call(order=2)] if decision else [])
    assert shop.notify.call_count == 1
    assert server.requests[2:] == [conversation('"refunded"' if decision else NOT_APPROVED)]


def test_rate_limit_suspends_the_job_for_the_time_in_retry_after(server, shop, sandbox):
    server.replies += [LOOKUPS, (429, {"Retry-After": "90"}), ANSWER]
    handle = shop.agent.enqueue("help")
    sandbox.advance("89s")
    assert (handle.status().state, len(server.requests)) == ("suspended", 2)
    sandbox.advance("2s")
    assert (handle.status().result, len(server.requests)) == ("done", 3)
    assert shop.lookup.call_count == 2


def test_transient_errors_use_no_attempts_of_the_job(server, shop):
    date = {"Retry-After": "Wed, 21 Oct 2026 07:28:00 GMT"}
    server.replies += [*[(429, {}), (429, date), (503, {})] * 2, ANSWER]
    handle = shop.agent.enqueue("help")
    assert handle.result("1h") == "done"
    assert handle.status().failures == []


def test_invalid_request_is_not_repeated(server, shop):
    server.replies += [(400, {})]
    with pytest.raises(JobFailed, match="BadRequestError"):
        shop.agent.enqueue("help").result("1h")
    assert len(server.requests) == 1


def test_model_receives_the_errors_of_its_tool_calls(server, shop):
    server.replies += [tool_calls(("unknown", "{}"), ("lookup", "{"), ("lookup", "{}")), ANSWER]
    assert shop.agent.enqueue("help").result() == "done"
    errors = [message["content"].partition("(")[0] for message in server.requests[1][2:]]
    assert errors == ["error: KeyError", "error: JSONDecodeError", "error: TypeError"]


def test_agent_stops_after_twenty_turns(server, shop):
    server.replies += [LOOKUPS] * 20
    with pytest.raises(JobFailed, match="no answer in 20 turns"):
        shop.agent.enqueue("help").result()


#: Follows the recipe. Its argument is the point at which it kills itself.
KILLED = """
import sys

def reach(point):
    if point == sys.argv[1]:
        os.kill(os.getpid(), 9)

def effect(name, result):
    reach(name)
    print(name, flush=True)
    return result

lookup = lambda order: effect(f"lookup {order}", {"total": 10 * order})
refund = lambda order: effect(f"refund {order}", "refunded")
notify = lambda *_: effect("notify", None)
request = complete
complete = lambda messages: reach(f"request {len(messages)}") or request(messages)

with broker:
    handle = broker.get_job((broker.jobs.list() or [agent.enqueue("help")])[0].id)
    while not (status := handle.status()).finished:
        if status.waiting_for and status.waiting_for.kind == "signal":
            reach("approval")
            handle.signal(status.waiting_for.name, True)
        time.sleep(0.01)
    print(handle.result())
"""


def test_kills_repeat_no_stored_completion_or_tool_call(server, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", processes.PYTHONPATH)
    Path("shop.py").write_text(f"{SOURCE}\nTOOL_SCHEMAS = {SCHEMAS}\n{KILLED}", "utf-8")
    server.replies += [LOOKUPS, (429, {"Retry-After": "1"}), REFUND, ANSWER]
    for point, effects, requests in [
        ("lookup 2", ["lookup 1"], 1),
        ("approval", ["lookup 2", "notify"], 3),
        ("request 6", ["refund 2"], 3),
        ("never", ["done"], 4),
    ]:
        done = processes.run([sys.executable, "shop.py", point], capture_output=True, text=True)
        assert (done.stdout.splitlines(), len(server.requests)) == (effects, requests), done.stderr
        assert (done.returncode == 0) == (point == "never")
    assert server.requests[-1] == conversation('"refunded"')
