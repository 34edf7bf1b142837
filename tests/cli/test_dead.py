"""`embedq dead`: list, show, redrive, purge."""

from datetime import UTC, datetime

import pytest

from embedq.broker.host import open_engine
from embedq.cli import output


@pytest.fixture
def cli(embedq):
    embedq.dead_letter("q", b"one", b"two\x1b\xff", b"three")
    return embedq


def ids(embedq, *args):
    return [letter["id"] for letter in embedq.json("dead", "list", *args)["letters"]]


def test_list_is_ordered_oldest_first(cli):
    letters = cli.json("dead", "list", "q")["letters"]
    assert [letter["preview"] for letter in letters] == ["one", "two\\x1b\\xff", "three"]
    assert {letter["reason"] for letter in letters} == {"rejected"}
    assert letters[0]["last_error"] == "ValueError: it broke"
    text = cli.ok("dead", "list")
    assert "ValueError: it broke" in text
    assert letters[2]["id"] in text


def test_dead_letters_are_listed_in_pages_and_by_filters(cli):
    cli.dead_letter("other", b"four", text="something else")
    assert len(ids(cli)) == 4
    first = cli.json("dead", "list", "q", "--limit", "2")["letters"]
    rest = cli.json("dead", "list", "q", "--after", str(first[-1]["number"]))["letters"]
    assert len(rest) == 1
    assert len(ids(cli, "--error", "something")) == 1
    assert ids(cli, "--reason", "expired") == []
    assert len(ids(cli, "--since", "1h")) == 4
    assert ids(cli, "q", "--group", "nobody") == []
    assert cli("dead", "list", "--reason", "tired").exit_code == 2


def test_show_prints_everything_with_control_characters_escaped(cli):
    one = ids(cli)[1]
    report = cli.json("dead", "show", "q", one)
    assert report["encoding"] == "base64"
    assert report["attempts"][0]["outcome"] == "failed"
    assert report["attempts"][0]["error"]["traceback"] == "  File x\n"
    text = cli.ok("dead", "show", "q", one)
    assert "\x1b" not in text
    assert "two\\x1b\\xff" in text
    assert "ValueError: it broke" in text
    assert cli("dead", "show", "q", one, "--raw").stdout_bytes == b"two\x1b\xff"


def test_dead_letter_is_shown_by_its_number_in_the_list(cli):
    cli.dead_letter("other", b"four")
    for queue in ("q", "other"):
        for letter in cli.json("dead", "list", queue)["letters"]:
            number = str(letter["number"])
            for group in ([], ["--group", letter["group"]]):
                report = cli.json("dead", "show", queue, number, *group)
                assert (report["id"], report["number"]) == (letter["id"], letter["number"])
    (foreign,) = cli.json("dead", "list", "other")["letters"]
    wrong = [str(foreign["number"]), "0", "77", "9" * 18, "9" * 32, "x"]
    for word in wrong:
        code, error = cli.error("dead", "show", "q", word)
        assert (code, error["code"]) == (1, "unknown_message"), word
    first = str(cli.json("dead", "list", "q")["letters"][0]["number"])
    assert cli.error("dead", "show", "q", first, "--group", "nobody")[0] == 1


def test_unknown_dead_letter_exits_with_code_1(cli):
    assert cli.error("dead", "show", "q", "0" * 32)[0] == 1
    alive = cli.json("put", "q", "alive")["id"]
    assert cli.error("dead", "show", "q", alive)[1]["code"] == "unknown_message"


def test_dead_letters_are_redriven_by_id_filter_or_all(cli):
    first = ids(cli)[0]
    report = cli.json("dead", "redrive", "q", first)
    assert report["redriven"] == 1
    (message,) = cli.lines("get", "q")
    assert message["id"] == report["messages"][0]["id"]
    assert message["headers"]["redriven-from"] == first
    assert "2 dead letters" in cli.ok("dead", "redrive", "q", "--all")
    assert ids(cli) == []


def test_a_redrive_by_filter_leaves_the_others(cli):
    cli.dead_letter("q", b"four", text="something else")
    assert cli.json("dead", "redrive", "q", "--error", "something")["redriven"] == 1
    assert len(ids(cli)) == 3
    assert cli.json("dead", "redrive", "q", "--all", "--limit", "2")["redriven"] == 2


def test_purge_requires_confirmation(cli):
    assert cli("dead", "purge", "q", "--all").exit_code == 2
    assert len(ids(cli)) == 3
    assert cli.json("dead", "purge", "q", ids(cli)[0], "--yes")["removed"] == 1
    assert cli.json("dead", "purge", "q", "--all", "--yes")["removed"] == 2


@pytest.mark.parametrize("verb", ["redrive", "purge"])
@pytest.mark.parametrize("which", [[], ["--all", "--reason", "rejected"], ["--all", "0" * 32]])
def test_selection_must_be_ids_or_filters_or_all(cli, verb, which):
    assert cli.error("dead", verb, "q", *which)[0] == 2
    assert len(ids(cli)) == 3


@pytest.mark.slow
@pytest.mark.usefixtures("short_wait")
def test_list_and_show_work_while_the_database_is_locked(cli):
    with open_engine(cli.db):
        assert len(ids(cli, "q")) == 3
        assert cli.ok("dead", "show", "q", ids(cli)[0])
        assert cli.error("dead", "redrive", "q", "--all")[0] == 3


def test_redact_setting_hides_secrets(embedq, monkeypatch, tmp_path):
    embedq.dead_letter("q", b"x", text="password=s3cret")
    (letter,) = ids(embedq)
    shows = [
        ("dead", "list"),
        ("dead", "show", "q", letter),
        ("dead", "show", "q", letter, "--json"),
    ]
    assert all("s3cret" in embedq.ok(*show) for show in shows)
    project = tmp_path / "pyproject.toml"
    project.write_text("[tool.embedq]\nredact = ['password=\\S+']\n")
    for show in shows:
        assert "s3cret" not in embedq.ok(*show)
        assert "[hidden]" in embedq.ok(*show)
    assert embedq.json("config")["settings"]["redact"] == {
        "value": ["password=\\S+"],
        "source": str(project),
    }
    assert "password=" in embedq.ok("config")
    monkeypatch.setenv("EMBEDQ_REDACT", "broke")
    assert "s3cret" in embedq.ok("dead", "show", "q", letter)


def test_invalid_redact_pattern_names_its_source(embedq, monkeypatch, tmp_path):
    embedq.dead_letter("q", b"x")
    (tmp_path / "pyproject.toml").write_text('[tool.embedq]\nredact = ["("]\n')
    code, error = embedq.error("dead", "list")
    assert (code, error["code"]) == (2, "invalid_option")
    assert "redact in [tool.embedq]" in error["message"]


@pytest.mark.parametrize(
    ("args", "seen"),
    [
        (["redrive", "q", "--all"], [(100, 250), (200, 250), (250, 250)]),
        (["redrive", "q", "--all", "--limit", "150"], [(100, 150), (150, 150)]),
        (["redrive", "q", "--reason", "rejected"], [(100, 0), (200, 0), (250, 0)]),
        (["purge", "q", "--all", "--yes"], [(100, 250), (200, 250), (250, 250)]),
    ],
)
@pytest.mark.slow
def test_redrive_and_purge_report_progress(embedq, monkeypatch, args, seen):
    embedq.dead_letter("q", *[b"%d" % number for number in range(250)])
    report = []

    class Bar(output.Progress):
        def __call__(self, done, total):
            report.append((done, total))

    monkeypatch.setattr(output, "Progress", Bar)
    embedq.ok("dead", *args)
    assert report == seen


@pytest.mark.parametrize("command", [("redrive",), ("purge", "--yes")])
def test_a_number_selects_one_group_and_an_id_selects_all(embedq, command):
    with open_engine(embedq.db, maintenance=False) as engine:
        queue = engine.queue("q")
        groups = [engine.group(queue, name) for name in "ab"]
        engine.put_many(queue, [b"x", b"y"])
        for group in groups:
            for lease in engine.claim(group, 2):
                engine.reject(lease, "invalid")
    second = embedq.json("dead", "show", "q", "2")["id"]
    assert embedq("dead", *command, "q", "1", "99").exit_code == 1
    embedq.ok("dead", *command, "q", "3", second.upper(), "2")
    assert [each["number"] for each in embedq.json("dead", "list")["letters"]] == [1]


@pytest.mark.parametrize("key", ["id", "number"])
def test_after_pages_through_all_queues_without_gaps(embedq, key):
    for queue in "aba":
        embedq.dead_letter(queue, b"x")
    numbers, after = [], "0"
    while page := embedq.json("dead", "list", "--limit", "1", "--after", after)["letters"]:
        numbers.append(page[0]["number"])
        after = str(page[0][key])
    assert numbers == [1, 2, 3]


@pytest.fixture
def dated(embedq):
    """Dead letters from the 3rd, 1st and 2nd of January 1971. An import can cause this order."""
    embedq.dead_letter("q", b"3", b"1", b"2")
    with open_engine(embedq.db, maintenance=False) as engine:
        embedq.sql(engine, "UPDATE dead SET died=(CAST(body AS INTEGER)+364)*86400000")

    def days(*options):
        return [each["preview"] for each in embedq.json("dead", "list", *options)["letters"]]

    return days


@pytest.mark.parametrize("command", [("purge", "--yes"), ("redrive",)])
def test_until_selects_older_dead_letters(embedq, dated, command):
    assert dated("--until", "1971-01-03T00:00Z") == ["1", "2"]
    for invalid in (["--until", ""], ["--until", "", "--all"], ["--until", "0", "--all"]):
        assert embedq("dead", *command, "q", *invalid).exit_code == 2
    embedq.ok("dead", *command, "q", "--until", "1971-01-02T00:00Z")
    assert dated() == ["3", "2"]
    embedq.ok("dead", *command, "q", "--until", "30d")
    assert dated() == []


def test_time_of_day_in_until_follows_since(dated, monkeypatch):
    monkeypatch.setattr("embedq.cli.values._now", lambda: datetime(1971, 1, 3, 2, tzinfo=UTC))
    assert dated("--since", "22:00Z", "--until", "06:00Z") == ["3"]


def test_export_selects_the_same_period(embedq, dated):
    period = ("--since", "1971-01-02T00:00Z", "--until", "1971-01-03T00:00Z")
    exported = [row["body"] for row in embedq.lines("export", "--dead", *period)]
    assert exported == dated(*period) == ["2"]
    embedq.ok("put", "q", "new")
    assert embedq.lines("export", "--until", "1h") == []
    assert embedq("export", "--since", "1h", "--until", "2h").exit_code == 2
