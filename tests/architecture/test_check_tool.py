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


def test_a_step_fails_if_a_later_command_fails(capsys):
    passing, failing = ((sys.executable, "-c", code) for code in ("", "exit('wrong type')"))
    step = check.Step("types", passing, "do this", then=(failing, passing))
    assert check.run_step(step, show=False).code == 1
    assert "wrong type" in capsys.readouterr().out
