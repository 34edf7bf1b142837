"""`embedq quotas`."""

import pytest

from embedq import Broker
from embedq.cli.exits import Exit
from tests.metered import busy_quota
from tests.polling import wait_until


def lines(text):
    return [" ".join(line.split()) for line in text.splitlines()]


@pytest.fixture
def stopped(embedq):
    """A database without a host, in which one call has used the quota."""
    with Broker(embedq.db) as broker:
        vendor = broker.quota("vendor", rate="1000/h", concurrency_per_key=1)
        embed = broker.job(name="embed", quota=vendor, cost=30, limit_key=str)(lambda tenant: None)
        embed.enqueue("acme").result(60)


def test_list_and_show_report_the_figures_of_the_host(embedq):
    with Broker(embedq.db) as broker:
        assert embedq.ok("quotas") == "no quotas\n"
        with busy_quota(broker) as vendor:
            assert lines(embedq.ok("quotas"))[1] == "vendor 30 1000/h 1 8 2 – embed"
            (listed,) = embedq.json("quotas")["quotas"]
            assert listed == vendor.status().to_dict() | {"keys": []}
            assert lines(embedq.ok("quotas", "show", "vendor"))[-1] == "acme – unlimited 1 1 2 –"
            shown = embedq.json("quotas", "show", "vendor", "--key", "other")
            assert [(each["key"], each["running"]) for each in shown["keys"]] == [("other", 0)]


def test_higher_limit_starts_the_waiting_calls_and_names_its_source(embedq):
    events = []
    with Broker(embedq.db) as broker, busy_quota(broker) as vendor:
        broker.on("quota_changed", events.append)
        text = embedq.ok("quotas", "set", "vendor", "--key", "acme", "--concurrency", "3")
        assert text == "key 'acme' of quota vendor has rate unlimited, concurrency 3 (set)\n"
        wait_until(lambda: vendor.status().running == 3)
        wait_until(lambda: events)
    assert events[0].fields["by"] == "command line"


@pytest.mark.usefixtures("stopped")
def test_set_reset_and_hold_without_a_host(embedq):
    def shown(*names):
        status = embedq.json("quotas", "show", "vendor")
        return [status[name] for name in names]

    assert shown("used", "queues") == [30, ["embed"]]
    embedq.ok("quotas", "set", "vendor", "--rate", "unlimited", "--concurrency-per-key", "4")
    assert shown("rate", "concurrency_per_key") == [None, 4]
    embedq.ok("quotas", "reset", "vendor", "concurrency-per-key")
    assert shown("rate", "concurrency_per_key") == [None, 1]
    assert embedq.json("quotas", "reset", "vendor")["rate"] == "1000/h"
    assert "is on hold until" in embedq.ok("quotas", "hold", "vendor", "1h", "--key", "acme")
    held, (key,) = shown("held_until", "keys")
    assert (held, key["held_until"] is None) == (None, False)
    assert "is not on hold" in embedq.ok("quotas", "hold", "vendor", "0", "--key", "acme")


@pytest.mark.usefixtures("stopped")
@pytest.mark.parametrize("line", ["show {}", "set {} --rate 1/s", "reset {}", "hold {} 1h"])
def test_unknown_name_is_refused_with_a_suggestion(embedq, line):
    code, error = embedq.error("quotas", *line.format("vendr").split())
    assert (code, error["code"]) == (Exit.NOT_FOUND, "quota_not_found")
    assert error["hint"] == "did you mean 'vendor'?"
    assert "embedq quotas" in embedq.error("quotas", *line.format("\udcff").split())[1]["hint"]
    assert [each["name"] for each in embedq.json("quotas")["quotas"]] == ["vendor"]


@pytest.mark.usefixtures("stopped")
def test_invalid_values_change_nothing(embedq):
    before = embedq.json("quotas", "show", "vendor")
    for line, expected in {
        "set vendor": "needs a value",
        "set vendor --rate 5": '"unlimited" removes the limit',
        "set vendor --rate 5/s --concurrency 0": "concurrency must be an integer",
        "set vendor --concurrency many": "'many'",
        "set vendor --key acme --rate-per-key 5/s": "use rate or concurrency",
        "reset vendor rate-per-key --key acme": "use rate or concurrency",
        "reset vendor speed": "'speed'",
        "hold vendor soon": "'soon'",
        "hold vendor 400d": "366 days",
        "hold vendor 1s --key \udcff": "UTF-8",
        "show vendor --key \udcff": "UTF-8",
    }.items():
        result = embedq("quotas", *line.split())
        assert (result.exit_code, expected in result.stderr) == (Exit.USAGE, True), result.stderr
    assert embedq.json("quotas", "show", "vendor") == before


def test_control_characters_in_a_key_are_escaped(embedq):
    key = "a\x1b[2J\nb\u202e"
    with Broker(embedq.db) as broker, busy_quota(broker, key):
        assert r"a\x1b[2J\nb\u202e " in embedq.ok("quotas", "show", "vendor")
        assert embedq.json("quotas", "show", "vendor", "--key", key)["keys"][0]["running"] == 1


@pytest.mark.parametrize("rule", [{"redact": ["sk_[a-z]+"]}, {"redact_args": ["tenant"]}])
def test_keys_are_redacted(embedq, rule):
    with Broker(embedq.db, **rule) as broker, busy_quota(broker, "sk_secret"):
        assert lines(embedq.ok("quotas", "show", "vendor"))[-1].startswith("[hidden] ")
        assert "sk_secret" not in embedq("quotas", "show", "vendor", "--json").stdout
        assert "[hidden]" in embedq("quotas", "show", "vendor", "--json").stdout
        assert "sk_secret" in embedq.ok("quotas", "show", "vendor", "--no-redact")
