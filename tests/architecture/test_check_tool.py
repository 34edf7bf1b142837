"""tools/check.py reports every step and fails if one fails."""

import sys

import pytest

import check


@pytest.mark.parametrize("code", [0, 1])
def test_exit_code_reflects_the_steps(code, monkeypatch, capsys):
    steps = (
        check.Step("first", (sys.executable, "-c", f"raise SystemExit({code})"), "do this"),
        check.Step("second", (sys.executable, "-c", ""), "do that"),
    )
    monkeypatch.setattr(check, "STEPS", steps)
    monkeypatch.setattr(check, "find_spec", lambda name: True)
    assert check.main(["--fast"]) == code
    output = capsys.readouterr().out
    assert "second" in output
    assert ("do this" in output) == bool(code)
