"""The gate: who is let in, and how often it is told who is not."""

from __future__ import annotations

from pathlib import Path

import pytest

from embedq.clock import VirtualClock
from embedq.ipc import keys
from embedq.ipc.host.router import ALLOWED, DOMAIN, INTERNAL_ERROR, REFUSED, ZapAuthenticator
from tests.ipc.abroad import make_keys

Told = list[tuple[str, str, int]]


class Scene:
    def __init__(self, folder: Path) -> None:
        self.folder = make_keys(folder, "ada")
        self.key = keys.client_keys(self.folder).pair.public
        self.told: Told = []
        self.clock = VirtualClock()
        self.gate = ZapAuthenticator(
            self.folder / "clients",
            lambda address, why, count: self.told.append((address, why, count)),
            self.clock.monotonic,
        )

    def ask(self, key: bytes, **other: bytes) -> tuple[bytes, bytes]:
        """Return the ZAP status and user ID."""
        said = {"version": b"1.0", "domain": DOMAIN, "mechanism": b"CURVE"} | other
        body = [said["version"], b"7", said["domain"], b"10.0.0.9", b"", said["mechanism"], key]
        answer = self.gate.reply([b"\0route", b"", *body])
        assert answer[:4] == [b"\0route", b"", b"1.0", b"7"]
        return answer[4], answer[6]


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    return Scene(tmp_path / "keys")


def test_allowed_key_is_accepted_under_its_name(scene: Scene) -> None:
    assert scene.ask(scene.key) == (ALLOWED, b"ada")
    assert (scene.told, scene.gate.refused) == ([], 0)


def test_key_folder_is_read_on_every_request(scene: Scene) -> None:
    other = bytes(32)
    assert scene.ask(other)[0] == REFUSED
    keys.allow(scene.folder, "bob", other)
    assert scene.ask(other) == (ALLOWED, b"bob")
    (scene.folder / "clients" / "bob.public").unlink()
    assert scene.ask(other)[0] == REFUSED


@pytest.mark.parametrize(
    "other", [{"mechanism": b"NULL"}, {"mechanism": b"PLAIN"}, {"domain": b""}, {"version": b"2"}]
)
def test_other_mechanisms_domains_and_versions_are_refused(
    scene: Scene, other: dict[str, bytes]
) -> None:
    assert scene.ask(scene.key, **other)[0] == REFUSED
    assert scene.gate.reply([b"r", b"", b"1.0"])[4] == REFUSED


def test_world_writable_key_folder_refuses_all_clients(scene: Scene) -> None:
    (scene.folder / "clients").chmod(0o777)
    assert scene.ask(scene.key)[0] == INTERNAL_ERROR
    assert "others could put" in scene.told[0][1]


def test_key_folder_errors_are_rate_limited_in_the_log(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    (scene.folder / "clients").chmod(0o777)
    for _ in range(5):
        scene.ask(scene.key)
    scene.clock.advance(1.5)
    scene.ask(scene.key)
    assert [each.getMessage()[:18] for each in caplog.records] == ["nobody can connect"] * 2
    assert len(scene.told) == 2


def test_refusals_are_counted_and_reported_once_per_second(scene: Scene) -> None:
    for _ in range(5):
        scene.ask(bytes(32))
    assert [(address, count) for address, _, count in scene.told] == [("10.0.0.9", 1)]
    assert bytes(32).hex() in scene.told[0][1]
    scene.clock.advance(1.5)
    scene.ask(bytes(32))
    assert [count for _, _, count in scene.told] == [1, 5]
    assert scene.gate.refused == 6
