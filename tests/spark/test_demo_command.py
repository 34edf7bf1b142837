"""`dev.py demo --spark`. The output of its program is checked in test_examples.py."""

from unittest.mock import Mock

import dev
from environment import Environment, Needs


def test_command_installs_spark_and_runs_the_stream_example(monkeypatch):
    prepare, exec_program = Mock(), Mock()
    monkeypatch.setattr(Environment, "prepare", prepare)
    monkeypatch.setattr(dev, "exec_program", exec_program)
    monkeypatch.chdir(dev.ROOT)  # restores the directory, which the command changes
    dev.main(["demo", "--spark"])
    prepare.assert_called_once_with(Needs((), ("spark",)))
    assert exec_program.call_args.args[0][1:] == ["examples/spark_stream.py"]
