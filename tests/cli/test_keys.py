"""`embedq keys`."""

import json

from embedq import Broker
from embedq.ipc import keys
from tests.cli.harness import mode_of
from tests.ipc.tcp import free_port


def test_three_commands_set_up_two_machines(embedq, tmp_path):
    host_keys_dir, client_keys_dir = str(tmp_path / "here"), str(tmp_path / "there")
    host = embedq.ok("keys", "new", "host", "--keys", host_keys_dir).split("\n")[0]
    ada = embedq.ok("keys", "new", "ada", "--host", host, "--keys", client_keys_dir).split("\n")[0]
    embedq.ok("keys", "allow", "ada", ada, "--keys", host_keys_dir)
    assert embedq.json("keys", "list", "--keys", host_keys_dir)["clients"] == {"ada": ada}
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    with Broker(tmp_path / "q.db", endpoint=endpoint, keys=host_keys_dir) as broker:
        broker.wait_until_served()
        with Broker(endpoint, keys=client_keys_dir) as client:
            client.queue("orders").put("remote")
        assert [message.body for message in broker.queue("orders").peek()] == [b"remote"]


def test_commands_work_with_a_remote_host(embedq, tmp_path, monkeypatch):
    key_pair = keys.new_pair(tmp_path / "keys", "host")
    keys.allow(tmp_path / "keys", "ada", keys.new_pair(tmp_path / "keys", "ada").public)
    assert key_pair.secret
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    monkeypatch.setenv("EMBEDQ_KEYS", "keys")
    with Broker(tmp_path / "q.db", endpoint=endpoint) as broker:
        broker.wait_until_served()
        embedq.ok("put", "orders", "one", "--db", endpoint)
        assert embedq.ok("get", "orders", "--db", endpoint) == "one"
        code, error = embedq.error("check", "--db", endpoint)
    assert (code, error["code"]) == (2, "invalid_option")
    assert "the host's machine" in error["hint"]


def test_secret_keys_are_private_and_never_printed(embedq, tmp_path):
    report = embedq("keys", "new", "host", "--keys", "k")
    folder = tmp_path / "k"
    secret = (folder / "host.secret").read_text().strip()
    assert mode_of(folder) == 0o700
    assert {mode_of(file) for file in folder.iterdir()} == {0o600}
    assert secret not in report.output
    assert secret not in embedq("config", "--json").output
    assert secret not in repr(keys.host_keys(folder))


def test_existing_key_is_never_overwritten(embedq, tmp_path):
    embedq.ok("keys", "new", "host")
    before = (tmp_path / "keys" / "host.secret").read_bytes()
    code, error = embedq.error("keys", "new", "host")
    assert (code, error["code"]) == (2, "invalid_option")
    assert "host.secret" in error["message"]
    assert (tmp_path / "keys" / "host.secret").read_bytes() == before


def test_a_public_key_can_be_given_as_its_file(embedq, tmp_path):
    report = embedq.json("keys", "new", "ada")
    embedq.ok("keys", "allow", "ada", "keys/ada.public")
    assert embedq.json("keys", "list")["clients"] == {"ada": report["public"]}
    (tmp_path / "keys" / "clients" / "ada.public").unlink()
    assert embedq.json("keys", "list")["clients"] == {}


def test_config_names_the_endpoint_and_the_folder_of_keys(embedq, monkeypatch):
    monkeypatch.setenv("EMBEDQ_ENDPOINT", "tcp://127.0.0.1:5555")
    monkeypatch.setenv("EMBEDQ_KEYS", "keys")
    found = json.loads(embedq("config", "--json").output)["settings"]
    assert found["endpoint"] == {"value": "tcp://127.0.0.1:5555", "source": "EMBEDQ_ENDPOINT"}
    assert found["keys"]["value"] == "keys"


def test_keys_can_be_created_when_endpoint_is_set_without_keys(embedq, tmp_path, monkeypatch):
    monkeypatch.setenv("EMBEDQ_ENDPOINT", "tcp://127.0.0.1:5555")
    embedq.ok("keys", "new", "host")
    assert (tmp_path / "keys" / "host.secret").exists()
