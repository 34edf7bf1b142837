"""`embedq check`, `backup`, `salvage`, `doctor` and `config`."""

import os
import shutil
from dataclasses import replace

import pytest

from embedq.broker.host import open_engine
from embedq.cli import output
from embedq.cli.commands import doctor
from embedq.errors import NetworkFilesystem
from embedq.limits import LIMITS
from embedq.policy import QueuePolicy
from tests.cli.harness import mode_of
from tests.platforms import WINDOWS, needs


@pytest.fixture
def filled(embedq):
    lines = "\n".join(f"message {n} {'x' * 200}" for n in range(300))
    embedq.ok("put", "q", "-", "--lines", stdin=lines)
    return embedq


def destroy(path, needle=b"message 150 "):
    """Overwrite the page that holds a message."""
    data = bytearray(path.read_bytes())
    page = data.index(needle) // 4096
    data[page * 4096 : page * 4096 + 4096] = b"\xa5" * 4096
    path.write_bytes(data)


def flip(path):
    data = path.read_bytes()
    path.write_bytes(data.replace(b"message 150 x", b"message 150 y"))


def findings(report, severity=None):
    return [f["what"] for f in report["findings"] if severity in {None, f["severity"]}]


def test_check_of_an_intact_file_exits_0(filled):
    report = filled.json("check")
    assert (report["sound"], report["messages"]) == (True, 300)
    assert "intact" in filled.ok("check")


def test_check_reports_progress(filled, monkeypatch):
    report = []

    class Bar(output.Progress):
        def __init__(self, label, **more):
            super().__init__(label, **more)
            self.label = label

        def __call__(self, done, total):
            report.append((self.label, done, total))

    monkeypatch.setattr(output, "Progress", Bar)
    filled.ok("check")
    assert report[0][:2] == ("checking structure", 0)
    assert [done for _, done, _ in report] == list(range(report[0][2]))


@pytest.mark.parametrize("damage", [destroy, flip])
def test_check_of_a_damaged_file_exits_5(filled, damage):
    damage(filled.db)
    result = filled("check")
    assert result.exit_code == 5
    assert "damage: " in result.stdout
    assert "is damaged" in result.stdout


def test_a_live_file_is_checked(filled):
    with open_engine(filled.db):
        assert filled.json("check")["sound"]


def test_a_backup_holds_everything_and_is_private(filled, tmp_path):
    report = filled.json("backup", str(tmp_path / "copy.db"))
    assert report["messages"] == 300
    assert mode_of(tmp_path / "copy.db") == 0o600
    with open_engine(tmp_path / "copy.db") as engine:
        assert engine.queues["q"].stored == 300


def test_backup_works_while_the_host_writes(filled, tmp_path):
    with open_engine(filled.db) as engine:
        queue = engine.queue("q")
        engine.put(queue, b"just before")
        report = filled.json("backup", str(tmp_path / "copy.db"))
        engine.put(queue, b"afterwards")
    assert report["messages"] == 301


def test_backup_overwrites_only_with_the_flag(filled, tmp_path):
    target = tmp_path / "copy.db"
    filled.ok("backup", str(target))
    assert filled.error("backup", str(target))[0] == 2
    filled.ok("backup", str(target), "--overwrite")
    assert filled.error("backup", str(filled.db), "--overwrite")[0] == 2
    assert filled.error("backup", str(tmp_path / "no" / "x.db"))[0] == 2


def test_a_backup_of_a_damaged_file_is_refused(filled, tmp_path):
    destroy(filled.db)
    assert filled.error("backup", str(tmp_path / "copy.db"))[0] == 5
    assert not (tmp_path / "copy.db").exists()


def test_salvage_of_an_intact_file_loses_nothing(filled, tmp_path):
    report = filled.json("salvage", str(filled.db), str(tmp_path / "new.db"))
    assert report["counts"]["msg"] == 300
    assert report["lost"] == []


def test_salvage_reports_losses_and_keeps_the_source(filled, tmp_path):
    destroy(filled.db)
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    result = filled("salvage", str(filled.db), str(tmp_path / "new.db"))
    assert result.exit_code == 5
    assert "lost" in result.stdout
    with open_engine(tmp_path / "new.db") as engine:
        assert 200 < engine.queues["q"].stored < 300
    assert {name: (tmp_path / name).read_bytes() for name in before} == before


@pytest.mark.slow
def test_a_file_in_use_is_not_salvaged(filled, tmp_path):
    with open_engine(filled.db):
        code, error = filled.error("salvage", str(filled.db), str(tmp_path / "new.db"))
    assert (code, error["code"]) == (3, "store_in_use")
    assert not (tmp_path / "new.db").exists()


def test_doctor_has_no_warnings_for_a_healthy_database(filled):
    report = filled.json("doctor")
    assert findings(report, "damage") == findings(report, "warning") == []
    assert report["facts"]["quick_check"] == "ok"
    assert report["facts"]["permissions"].startswith("access for its owner" if WINDOWS else "0600")
    assert "300 messages" in report["facts"]["content"]
    assert report["limits"]["disk_watermark_bytes"] > 0
    assert "quick check" in filled.ok("doctor")


def test_the_doctor_finds_damage(filled):
    destroy(filled.db)
    result = filled("doctor", "--json")
    assert result.exit_code == 5
    assert '"damage"' in result.stdout
    assert "quick check" not in filled("doctor", "--skip-check").stdout


def test_doctor_advises_keeping_a_wal_only_with_its_own_database(filled, tmp_path):
    backup, crashed = tmp_path / "backup.db", tmp_path / "crashed.db"
    filled.ok("backup", str(backup))
    with open_engine(filled.db) as engine:
        engine.put(engine.queue("q"), b"x" * 9000)
        for suffix in ("", "-wal"):
            shutil.copy(f"{filled.db}{suffix}", f"{crashed}{suffix}")
    advice = "keep the -wal file"
    assert advice in filled("--db", str(crashed), "doctor").stdout
    shutil.copyfile(backup, crashed)
    result = filled("--db", str(crashed), "doctor")
    assert result.exit_code == 5
    assert "log of another database file" in result.stdout
    assert advice not in result.stdout


def test_the_doctor_names_the_host_and_changes_nothing(filled):
    with open_engine(filled.db) as engine:
        engine.put(engine.queue("q"), b"x")
        report = filled.json("doctor")
        assert report["host"]["pid"] == os.getpid()
        engine.put(engine.queue("q"), b"still the host")


def test_doctor_reports_dead_letters_and_full_paused_or_unconsumed_queues(embedq):
    embedq.dead_letter("dying", *[b"x"] * 10)
    with open_engine(embedq.db) as engine:
        full = engine.queue("full", QueuePolicy(max_length=2))
        engine.put_many(full, [b"1", b"2"])
        engine.pause(engine.queue("paused"))
        engine.put(engine.queue("@zbus"), b"transport metadata")
    report = embedq.json("doctor")
    assert any("'dying' has 10 dead letters" in text for text in findings(report, "warning"))
    assert any("'full' holds 2 of at most 2" in text for text in findings(report, "warning"))
    assert any("'paused' is paused" in text for text in findings(report, "note"))
    assert any("'full' has 2 messages" in text for text in findings(report))
    assert not any("@zbus" in text for text in findings(report))


def test_doctor_explains_why_a_retained_queue_without_a_group_grows(embedq):
    with open_engine(embedq.db, maintenance=False) as engine:
        for name, retain_ms in (("old", 1000), ("recent", 86_400_000)):
            engine.put(engine.queue(name, QueuePolicy(retain_ms=retain_ms)), b"x")
        embedq.sql(engine, "UPDATE msg SET put_at=put_at-60000")
    report = embedq.json("doctor")
    assert any("'old' has no consumer group" in text for text in findings(report, "warning"))
    assert any("'recent' has 1 message" in text for text in findings(report, "note"))
    assert sum("Spark stream" in str(finding) for finding in report["findings"]) == 2


def test_doctor_reports_a_stuck_delivery_and_an_idle_group(embedq):
    with open_engine(embedq.db, maintenance=False) as engine:
        queue = engine.queue("q")
        group = engine.group(queue)
        engine.group(queue, "idle", start="beginning")
        engine.put(queue, b"x")
        engine.claim(group)
        embedq.sql(engine, "UPDATE delivery SET started=started-7200000")
        report = embedq.json("doctor")
    assert any("running for 2h 0m" in text for text in findings(report, "warning"))
    assert any("'q'/'idle'" in text for text in findings(report, "note"))


@pytest.mark.parametrize(("mode", "word"), [(0o644, "read"), (0o660, "write")])
@needs("permission bits")
def test_doctor_reports_loose_permissions_without_changing_them(filled, mode, word):
    filled.db.chmod(mode)
    report = filled.json("doctor")
    assert any(word in text for text in findings(report, "warning"))
    assert mode_of(filled.db) == mode


def test_doctor_reports_a_full_disk(filled, monkeypatch):
    free = shutil.disk_usage(filled.db.parent).free
    monkeypatch.setattr(doctor, "_watermark", lambda: free * 10)
    assert any("puts are refused" in text for text in findings(filled.json("doctor"), "warning"))


def test_doctor_reports_an_oversized_wal_and_a_network_file_system(filled, monkeypatch):
    def refuse(path):
        raise NetworkFilesystem(f"{path} is on nfs", filesystem="nfs")

    monkeypatch.setattr(doctor, "LIMITS", replace(LIMITS, wal_limit_bytes=1))
    monkeypatch.setattr(doctor, "filesystem_of", refuse)
    with open_engine(filled.db) as engine:
        engine.put(engine.queue("q"), b"x")
        report = filled.json("doctor")
    assert any("write-ahead log" in text for text in findings(report, "warning"))
    assert any("is on nfs" in text for text in findings(report, "warning"))
    assert report["facts"]["file_system"] == "nfs"


def test_doctor_warns_about_virtiofs(filled, monkeypatch):
    monkeypatch.setattr(doctor, "filesystem_of", lambda _: "virtiofs")
    assert any("virtiofs" in text for text in findings(filled.json("doctor"), "warning"))


def test_config_shows_the_source_of_each_setting(embedq, monkeypatch, tmp_path):
    monkeypatch.setenv("EMBEDQ_DURABILITY", "normal")
    monkeypatch.setenv("EMBEDQ_TYPO", "1")
    (tmp_path / "pyproject.toml").write_text('[tool.embedq]\ngrace = "5s"\n')
    report = embedq.json("config")["settings"]
    assert report["path"] == {"value": str(embedq.db), "source": "--db"}
    assert report["durability"] == {"value": "normal", "source": "EMBEDQ_DURABILITY"}
    assert report["grace"] == {"value": 5.0, "source": str(tmp_path / "pyproject.toml")}
    assert report["role"]["source"] == "default"
    assert "unknown" in report["EMBEDQ_TYPO"]["source"]


def test_stored_settings_of_queues_are_shown(embedq):
    with open_engine(embedq.db) as engine:
        engine.queue("q", QueuePolicy(max_attempts=9))
    assert embedq.json("config")["queues"] == {"q": {"max_attempts": 9}}
    assert "q: max_attempts" in embedq.ok("config")


def test_a_wrong_setting_is_named(embedq, monkeypatch):
    monkeypatch.setenv("EMBEDQ_DURABILITY", "maybe")
    code, error = embedq.error("config")
    assert (code, "EMBEDQ_DURABILITY" in error["message"]) == (2, True)
