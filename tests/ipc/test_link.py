"""The client connection, its request table and its wakeup socket."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq.errors import ForkedBroker, HostGone, NoHost, StoreClosed
from embedq.ipc import protocol
from embedq.ipc.client.connection import Connection, PendingRequest
from embedq.ipc.protocol import ProtocolError
from tests.ipc.scripted import SOON, Scene, ScriptedHost, hello, scene, until
from tests.processes import line_of
from tests.vanishing import vanishing


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Scene]:
    with scene(tmp_path) as made:
        yield made


def put(link: Connection, body: bytes = b"x", *, repeat: bool = True) -> PendingRequest:
    return link.send(
        lambda n, seen: protocol.Put(n, 1, 0, [body], seen), lambda _: None, idempotent=repeat
    )


def answered(asked: PendingRequest) -> bool:
    return asked.response is not None or asked.error is not None


def connected(stage: Scene, **options: object) -> tuple[ScriptedHost, Connection]:
    host = stage.host()
    link = stage.link(**options)
    host.welcome()
    until(lambda: link.welcome is not None)
    return host, link


def test_request_gets_its_response(stage: Scene) -> None:
    host, link = connected(stage)
    asked = put(link)
    assert host.get(protocol.Put) == protocol.Put(1, 1, 0, [b"x"], 0)
    host.say(protocol.PutResult(1, 5))
    until(lambda: asked.response == protocol.PutResult(1, 5))


@pytest.mark.parametrize("looks", range(2))
def test_start_handles_a_disconnect_right_after_welcome(looks: int) -> None:
    link = vanishing(Connection, "welcome", looks)(lambda: None, hello)
    link.welcome = welcome = protocol.Welcome(1, 1, 7, 1, bytes(16), 0)
    link._connected.set()
    link.start_background = lambda: None  # type: ignore[method-assign]
    if looks:
        assert link.start(0) is welcome
    else:
        with pytest.raises(NoHost):
            link.start(0)
    link.close()


def test_tick_callback_sets_the_next_interval(stage: Scene) -> None:
    pauses = [0.01, 0.01, 0.01, 1_000.0]
    ticks: list[float] = []

    def tick() -> float:
        ticks.append(pauses[len(ticks)])
        return ticks[-1]

    host, link = connected(stage, on_tick=tick)
    until(lambda: ticks == pauses)
    asked = put(link)  # must interrupt the long interval
    host.get(protocol.Put)
    host.say(protocol.PutResult(1, 5))
    until(lambda: answered(asked))


def test_responses_may_arrive_out_of_order(stage: Scene) -> None:
    host, link = connected(stage)
    asked = [put(link) for _ in range(3)]
    for _ in asked:
        host.get(protocol.Put)
    host.say(protocol.PutResult(3, 3), protocol.PutResult(1, 1), protocol.PutResult(99, 99))
    host.say(protocol.PutResult(2, 2))
    until(lambda: all(map(answered, asked)))
    assert [each.response.first for each in asked] == [1, 2, 3]  # type: ignore[union-attr]


def test_pending_put_is_resent_with_the_same_number(stage: Scene) -> None:
    host, link = connected(stage)
    asked = put(link)
    first = host.get(protocol.Put)
    host.end()
    following = stage.host()
    following.welcome()
    assert following.get(protocol.Put) == first
    following.say(protocol.PutResult(1, 5))
    until(lambda: answered(asked))
    assert asked.error is None


def test_non_idempotent_request_fails_on_disconnect(stage: Scene) -> None:
    host, link = connected(stage)
    asked = put(link, repeat=False)
    host.get(protocol.Put)
    host.end()
    until(lambda: answered(asked))
    assert isinstance(asked.error, HostGone)


def test_request_waits_for_a_host(stage: Scene) -> None:
    missing = threading.Event()
    link = stage.link(on_missing=missing.set)
    asked = put(link)
    assert missing.wait(SOON)
    host = stage.host()
    host.welcome()
    host.get(protocol.Put)
    host.say(protocol.PutResult(1, 1))
    until(lambda: answered(asked))


def test_request_fails_after_the_host_timeout(stage: Scene) -> None:
    link = stage.link(host_timeout=0.2)
    asked = put(link)
    until(lambda: answered(asked))
    assert isinstance(asked.error, NoHost)


def test_frames_queued_on_welcome_precede_resent_requests(
    stage: Scene,
) -> None:
    def welcomed(_: protocol.Welcome) -> None:
        link.notify(protocol.Subscribe(["dead"]))

    host = stage.host()
    link = Connection(stage.find, hello, on_welcome=welcomed)
    stage.links.append(link)
    link.start_background()
    host.welcome()
    host.get(protocol.Subscribe)
    put(link)
    host.get(protocol.Put)
    host.end()
    following = stage.host()
    following.welcome()
    following.get(protocol.Put)
    assert list(following.inbox) == [protocol.Subscribe(["dead"])]


def test_cancellation_during_an_outage_reaches_the_next_host(stage: Scene) -> None:
    host, link = connected(stage)
    asked = put(link)
    host.get(protocol.Put)
    host.end()
    until(lambda: link.welcome is None)
    link.cancel(asked.n)
    following = stage.host()
    following.welcome()
    following.get(protocol.Put)
    assert following.get(protocol.Cancel).n == asked.n


def test_concurrent_requests_lose_no_wakeups(
    stage: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A tick would hide a lost wakeup.
    monkeypatch.setattr("embedq.ipc.client.connection.TICK_S", 3_600.0)
    host, link = connected(stage)
    answers: list[protocol.Response] = []
    stop = threading.Event()

    def serve() -> None:
        while not stop.is_set():
            if host.socket.poll(20):
                host.client, data = host.socket.recv_multipart()
                requests = protocol.decode_requests(data)
                host.say(*[protocol.PutResult(each.n, 1) for each in requests])  # type: ignore[union-attr]

    def ask() -> None:
        answers.extend(
            link.request(lambda n, seen: protocol.Put(n, 1, 0, [b"x"], seen)) for _ in range(300)
        )

    server = threading.Thread(target=serve)
    server.start()
    askers = [threading.Thread(target=ask, daemon=True) for _ in range(8)]
    for asker in askers:
        asker.start()
    for asker in askers:
        asker.join(60)
    stop.set()
    server.join()
    assert len(answers) == 2_400


def test_idle_connection_does_not_spin(stage: Scene) -> None:
    _host, link = connected(stage)
    link._wakeup.signalled = True  # as one leaves it that is between its mark and its byte
    link._wakeup.send()
    link._wakeup.signalled = False
    thread = link._thread.native_id
    clock = Path(f"/proc/self/task/{thread}/stat")
    if not clock.exists():
        pytest.skip("only on Linux: the time of one thread")

    def ticks() -> int:
        fields = clock.read_text().rpartition(")")[2].split()
        return int(fields[11]) + int(fields[12])

    before = ticks()
    threading.Event().wait(0.5)
    assert ticks() - before < 20  # hundredths of a second: it would be 50 if it never slept


def test_progress_callback_runs_on_the_calling_thread(stage: Scene) -> None:
    host, link = connected(stage)
    told: list[tuple[int, int, int]] = []

    def progress(done: int, total: int) -> None:
        told.append((threading.get_ident(), done, total))

    def serve() -> None:
        n = host.get(protocol.Put).n
        host.say(protocol.CallProgress(n, 1, 2), protocol.CallProgress(n, 2, 2), protocol.Ok(n))

    server = threading.Thread(target=serve)
    server.start()
    answer = link.request(lambda n, seen: protocol.Put(n, 1, 0, [], seen), progress=progress)
    server.join()
    here = threading.get_ident()
    assert (answer, told) == (protocol.Ok(1), [(here, 1, 2), (here, 2, 2)])


def test_progress_callback_error_does_not_close_the_connection(stage: Scene) -> None:
    host, link = connected(stage)

    def serve() -> None:
        n = host.get(protocol.Put).n
        host.say(protocol.CallProgress(n, 1, 2), protocol.Ok(n))

    def stop(_: int, __: int) -> None:
        raise RuntimeError("enough")

    server = threading.Thread(target=serve)
    server.start()
    with pytest.raises(RuntimeError, match="enough"):
        link.request(lambda n, seen: protocol.Put(n, 1, 0, [], seen), progress=stop)
    server.join()
    asked = put(link)
    host.get(protocol.Put)
    host.say(protocol.PutResult(asked.n, 1))
    until(lambda: answered(asked))


@pytest.mark.parametrize("data", [b"", b"\xc1garbage", b"\x91\x92\xcc\xff\x00", b"\x80"])
def test_malformed_response_fails_sent_requests_and_reconnects(
    stage: Scene, data: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    host, link = connected(stage)
    asked = put(link)
    host.get(protocol.Put)
    with caplog.at_level(logging.CRITICAL):
        host.raw(data)
        until(lambda: answered(asked))
    assert isinstance(asked.error, ProtocolError)
    host.welcome()
    again = put(link)
    host.get(protocol.Put)
    host.say(protocol.PutResult(again.n, 1))
    until(lambda: answered(again))
    assert again.error is None


def test_version_refusal_is_permanent(stage: Scene) -> None:
    host = stage.host()
    link = stage.link()
    host.get(protocol.Hello)
    host.say(protocol.Refused("wrong_version", "the host speaks 9", [9]))
    until(lambda: link.closed)
    with pytest.raises(Exception, match="the host speaks 9") as told:
        put(link)
    assert "[9]" in str(getattr(told.value, "hint", ""))


def test_close_sends_bye_and_fails_pending_requests(stage: Scene) -> None:
    host, link = connected(stage)
    asked = put(link)
    closer = threading.Thread(target=link.close)
    closer.start()
    bye = host.get(protocol.Bye)
    host.say(protocol.Ok(bye.n))
    closer.join(SOON)
    until(lambda: answered(asked))
    assert isinstance(asked.error, StoreClosed)
    with pytest.raises(StoreClosed):
        put(link)


def test_close_before_start_releases_the_sockets(stage: Scene) -> None:
    link = Connection(stage.find, hello)
    link.close()
    link.close()
    assert link._wakeup.closed


def test_close_finishes_without_a_response(stage: Scene) -> None:
    _, link = connected(stage)
    link.close()
    link._thread.join(SOON)
    assert not link._thread.is_alive()


FORK = """
import os, sys
from embedq.ipc import protocol
from embedq.ipc.client.connection import Connection
from embedq.errors import ForkedBroker
from tests.ipc.scripted import ScriptedHost, hello
from embedq.ipc.runtime_dir import HostInfo
from pathlib import Path
host = ScriptedHost(Path(sys.argv[1]), 1)
link = Connection(lambda: HostInfo(1, 1, host.endpoint), hello)
link.start_background()
host.welcome()
child = os.fork()
if child == 0:
    try:
        link.request(lambda n, seen: protocol.Put(n, 1, 0, [b"x"], seen))
    except ForkedBroker:
        link.close()
        os._exit(7)
    os._exit(1)
code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
asked = link.send(lambda n, seen: protocol.Put(n, 1, 0, [b"x"], seen), lambda _: None)
host.get(protocol.Put)
host.end()
link.close()
print(code)
"""


def test_forked_child_cannot_use_the_connection(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", FORK, str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
        cwd=Path(__file__).parents[2],
    )
    assert done.stdout.split() == ["7"]
    assert ForkedBroker.code == "forked_broker"


STOPPED = """
import sys
from pathlib import Path
from embedq.ipc import protocol
from tests.ipc.scripted import ScriptedHost
host = ScriptedHost(Path(sys.argv[1]), 1)
print("bound", flush=True)
while True:
    host.welcome()
    n = host.get(protocol.Put, 60).n
    host.say(protocol.PutResult(n, 1))
"""


@pytest.mark.reliability
def test_request_completes_after_a_suspended_host_resumes(
    tmp_path: Path,
) -> None:
    process = subprocess.Popen(
        [sys.executable, "-c", STOPPED, str(tmp_path)],
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[2],
    )
    assert process.stdout is not None
    from embedq.ipc.runtime_dir import HostInfo

    link = Connection(lambda: HostInfo(1, 1, f"ipc://{tmp_path}/1"), hello, host_timeout=None)
    try:
        assert line_of(process) == "bound\n"
        link.start(SOON)
        os.kill(process.pid, signal.SIGSTOP)
        asked = put(link)
        until(lambda: link.welcome is None, "the heartbeat tells that it is stopped")
        os.kill(process.pid, signal.SIGCONT)
        until(lambda: answered(asked))
        assert asked.error is None
    finally:
        link.close()
        process.kill()
        process.wait()
        process.stdout.close()
