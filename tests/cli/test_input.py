"""Files and values in the forms that people save and type."""

import json
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from embedq import Broker
from embedq.cli import values
from embedq.cli.commands.serve_config import read_config
from embedq.cli.values import parse_period, parse_time, parse_time_or_age
from embedq.errors import InvalidOption
from embedq.net.auth import Credentials, TokenFile, UsersFile
from embedq.platform.permissions import restrict
from embedq.support.textfile import iter_utf8
from tests.platforms import WINDOWS, require

LISTEN = '[[listen]]\nurl = "sspq://127.0.0.1:0?queue=q"\n'
JSON = ("--content-type", "json")


@pytest.fixture(params=["utf-8", "utf-8-sig", "utf-16"])
def save(request, tmp_path):
    """Save a private file with Windows line endings, in each common encoding."""

    def write(name, text):
        path = tmp_path / name
        path.write_text(text, encoding=request.param, newline="\r\n")
        restrict(path)
        return path

    return write


@pytest.fixture
def home(tmp_path, monkeypatch):
    path = tmp_path / "home"
    path.mkdir()
    monkeypatch.setenv("USERPROFILE" if WINDOWS else "HOME", str(path))
    return path


@pytest.mark.parametrize("options", [(), JSON])
def test_line_endings_marks_and_empty_lines_are_removed(embedq, save, options):
    save("f", '"é"\n\n2\n \n')
    assert "2 empty lines" in embedq("put", "q", "--lines", "--file", "f", *options).stderr
    assert embedq.bodies() == ['"é"', "2"]


def test_single_json_body(embedq, save):
    embedq.ok("put", "q", "--file", str(save("f", '["é"]')), *JSON)
    assert embedq.bodies() == ['["é"]']


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_a_stream_may_arrive_one_byte_at_a_time(encoding):
    chunks = (bytes([byte]) for byte in "é😀\n".encode(encoding))
    named = encoding if encoding == "utf-32" else None
    assert b"".join(iter_utf8(chunks, "f", named)).decode() == "é😀\n"


@pytest.mark.parametrize("data", ["text".encode("utf-16-le"), "text".encode("utf-16")[:-1]])
def test_unmarked_or_truncated_utf16_is_refused(embedq, data):
    result = embedq("put", "q", "-", "--lines", stdin=data)
    assert (result.exit_code, "UTF-16" in result.stderr) == (2, True)


def test_legacy_encoding_is_refused_or_decoded(embedq):
    data = "a\nthé\né".encode("cp1252")
    result = embedq("put", "q", "-", "--lines", stdin=data)
    assert (result.exit_code, "line 2" in result.stderr) == (2, True)
    embedq.ok("put", "q", "-", "--lines", "--encoding", "cp1252", stdin=data)
    assert embedq.bodies() == ["a", "thé", "é"]


def test_json_lines_put_as_text_get_a_hint(embedq):
    assert "--content-type json" in embedq("put", "q", '{"a": 1}', "--lines").stderr
    assert embedq("put", "q", "[info] started", "--lines").stderr == ""


def test_invalid_json_names_its_line(embedq):
    code, error = embedq.error("put", "q", "1\n\n{", "--lines", *JSON)
    assert (code, "line 3" in error["message"]) == (2, True)


def test_serve_config_accepts_command_line_spellings(save, home):
    text = (
        'path = "~/a.db"\ndurability = "FULL"\n'
        '[queues.q]\nmax_attempts = "endless"\nmax_length = "unlimited"\nretain = "1w"\n'
        f'{LISTEN}[listen.limits]\nmessage_bytes = "1MB"\nidle_s = "5min"\n'
    )
    config = read_config(save("serve.toml", text))
    assert config.path == str(home / "a.db")
    assert config.queues == {"q": {"max_attempts": None, "max_length": None, "retain": 604_800}}
    limits = config.listeners[0][1]["limits"]
    assert (limits.message_bytes, limits.idle_s) == (1_000_000, 300)


@pytest.mark.parametrize("setting", ["max_attempts = 0", "max_length = 0", 'retain = "x"'])
def test_config_errors_do_not_suggest_none(embedq, setting):
    Path("f").write_text(f"[queues.q]\n{setting}\n{LISTEN}")
    result = embedq("serve", "--config", "f")
    assert (result.exit_code, "None" in result.stderr) == (2, False)


# On Windows, `truncate` writes the zeros.
@pytest.mark.parametrize("size", [None, 8 << 20 if WINDOWS else 2 << 30])
@pytest.mark.parametrize(
    ("name", "prefix", "command"),
    [
        ("f", "a = ", "serve --config f"),
        ("f", "", "serve --listen mmqp://127.0.0.1:0?config=f"),
        ("pyproject.toml", "[tool.embedq]\npath = ", "config"),
    ],
)
@pytest.mark.usefixtures("paused_gc")
def test_deeply_nested_or_oversized_configuration_exits_2(embedq, name, prefix, command, size):
    with Path(name).open("w") as file:
        file.write(prefix + "[" * 200_000 + "]" * 200_000)
        file.truncate(size)
    code, error = embedq.error(*command.split())
    assert (code, error["code"]) == (2, "invalid_option")


def test_pyproject_without_settings(embedq, save):
    save("pyproject.toml", '[project]\nname = "shop"\n')
    embedq.ok("put", "q", "x")


@pytest.mark.parametrize("prefix", ["~", "$HOME"])
def test_home_directory_is_expanded(embedq, home, prefix):
    Path("pyproject.toml").write_text(f'[tool.embedq]\npath = "{prefix}/a.db"\n')
    assert Broker().settings.path == str(home / "a.db")
    (home / "body").write_text("x")
    embedq.ok("put", "q", f"--file={prefix}/body", f"--db={prefix}/a.db")
    embedq.ok("export", f"--output={prefix}/out.jsonl", "--db", str(home / "a.db"))
    assert json.loads((home / "out.jsonl").read_text())["body"] == "x"


def test_credential_files(embedq, save):
    embedq.ok("users", "add", "users", "ada", "--stdin", stdin=b"\xef\xbb\xbfexample\r\n")
    users = UsersFile(save("users", Path("users").read_text()))
    assert users.identify(Credentials("ada", b"example")).name == "ada"
    tokens = TokenFile(save("tokens", f"ada {'t' * 24}\n"))
    assert tokens.identify(Credentials("", b"t" * 24)).name == "ada"


def test_public_key_file(embedq, save):
    save("a.public", "ab" * 32 + "\n")
    assert embedq.json("keys", "allow", "a", "a.public")["public"] == "ab" * 32


def test_configured_mmqp_queues_exist_when_the_broker_has_started(embedq, save):
    path = save("f.json", json.dumps([{"name": name, "pending_mode": "Read"} for name in "ab"]))
    broker = Broker(embedq.db)
    broker.listen(f"mmqp://127.0.0.1:0?config={path}")
    with broker:
        assert {queue.name for queue in broker.stats().queues} >= {"a", "b"}


def test_at_accepts_a_compact_date(embedq):
    day = datetime.now().astimezone().date() + timedelta(days=30)
    embedq.ok("put", "q", "x", "--at", f"{day:%Y%m%d}")
    at = embedq.json("peek", "q")["messages"][0]["available_at"]
    assert datetime.fromisoformat(at).astimezone().date() == day


@pytest.mark.parametrize("zero", ["0", "0.0"])
def test_at_zero_does_not_delay(embedq, zero):
    embedq.ok("put", "q", "x", "--at", zero)
    assert embedq.ok("get", "q").strip() == "x"


def test_at_in_the_past_gives_a_warning(embedq):
    assert "past" in embedq("put", "q", "x", "--at", "2020-01-01").stderr


@pytest.mark.parametrize(
    "text", ["2027-01-31t08:00z", "2027/01/31 08:00 UTC", "20270131T0900+01", "1801382400"]
)
def test_time_spellings(text):
    assert parse_time(text, "--at") == datetime(2027, 1, 31, 8, tzinfo=UTC)


@pytest.mark.parametrize("text", ["0300", "03:00", "2027", "20271331", "31012027", "01/02/2027"])
def test_ambiguous_time_is_refused(text):
    with pytest.raises(InvalidOption):
        parse_time(text, "--at")


def test_since_accepts_durations_and_dates(embedq):
    embedq.dead_letter("q", b"x")
    for since in ("5min", "1h 30m", "1H", "1w", "3600", "2020-12-24"):
        assert embedq.json("dead", "list", "--since", since)["letters"]
    for since in ("2099-12-24", "20991224", "4000000000"):
        assert not embedq.json("dead", "list", "--since", since)["letters"]
    for since in ("20261324", "1800000000000", "soon", "25:00", "22:60", "22:0"):
        assert embedq("dead", "list", "--since", since).exit_code == 2


@pytest.fixture
def central_european_time():
    require("time.tzset")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("central_european_time")
@pytest.mark.parametrize(
    ("now", "text", "expected"),
    [
        ("01-31T09:00+01", "22:00", "01-30T22:00+01"),
        ("01-31T22:00+01", "22:00", "01-31T22:00+01"),
        ("01-31T00:30+01", "0:00", "01-31T00:00+01"),
        ("01-31T09:00+01", "6:00:30", "01-31T06:00:30+01"),
        ("01-31T22:30+01", "22:00 utc", "01-30T22:00Z"),
        ("01-31T09:00+01", "22:00-08:00", "01-31T06:00Z"),
        ("03-28T09:00+02", "22:00", "03-27T22:00+01"),
        ("03-28T09:00+02", "02:30", "03-28T03:30+02"),  # skipped by daylight saving time
        ("10-31T02:15+01", "02:30", "10-31T02:30+02"),  # repeated
        ("10-31T09:00+01", "02:30", "10-31T02:30+01"),
    ],
)
def test_time_of_day_is_its_most_recent_occurrence(monkeypatch, now, text, expected):
    monkeypatch.setattr(values, "_now", lambda: datetime.fromisoformat(f"2027-{now}"))
    assert parse_time_or_age(text, "--since") == datetime.fromisoformat(f"2027-{expected}")


@pytest.mark.parametrize(("hour", "first_day"), [(3, 30), (9, 30), (23, 31)])
def test_two_times_of_day_are_the_latest_period_that_has_begun(monkeypatch, hour, first_day):
    monkeypatch.setattr(values, "_now", lambda: datetime(2027, 1, 31, hour, tzinfo=UTC))
    start = datetime(2027, 1, first_day, 22, tzinfo=UTC)
    assert parse_period("22:00Z", "06:00Z") == {
        "since": start,
        "until": start + timedelta(hours=8),
    }


@pytest.mark.parametrize("since", ["1h", "2027-01-30T22:00Z"])
def test_end_time_of_day_follows_any_start(monkeypatch, since):
    monkeypatch.setattr(values, "_now", lambda: datetime(2027, 1, 31, 3, tzinfo=UTC))
    assert parse_period(since, "06:00Z")["until"] == datetime(2027, 1, 31, 6, tzinfo=UTC)


def test_commands_accept_a_time_of_day(embedq):
    embedq.dead_letter("q", b"x")
    since = f"{datetime.now(UTC) - timedelta(hours=2):%H:%M}Z"
    assert embedq.json("dead", "list", "--since", since)["letters"]
    assert embedq.lines("export", "--dead", "--since", since)
    assert embedq.json("jobs", "list", "--since", since, "--until", "6:00")["jobs"] == []


def test_an_age_stays_relative():
    assert parse_time_or_age("1h 30m", "--since") == timedelta(minutes=90)
