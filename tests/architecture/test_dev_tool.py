"""Environment setup and command dispatch in tools/dev.py."""

import ast
import os
import subprocess
import sys
import threading
import tomllib
import venv
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

import dev
import environment
from environment import Environment, Needs, Project, SetupError
from tests import processes
from tests.platforms import WINDOWS, windows_only

PROJECT = """
[project]
name = "toy"
optional-dependencies = { spark = ["pyspark"], web = ["starlette"] }
[dependency-groups]
test = ["pytest", "hypothesis"]
lint = ["ruff", { include-group = "test" }]
dev = [{ include-group = "test" }, { include-group = "lint" }]
bench = [{ include-group = "test" }]
odd = [3]
"""
#: Sends Ctrl-C to the processes of its console, and exits with STATUS_CONTROL_C_EXIT.
INTERRUPTED = """
import ctypes, time
kernel = ctypes.windll.kernel32
kernel.SetConsoleCtrlHandler(None, False)
try:
    assert kernel.GenerateConsoleCtrlEvent(0, 0)
    time.sleep(50)
except KeyboardInterrupt:
    print("interrupted", flush=True)
    kernel.ExitProcess(0xC000013A)
"""
SCRIPTS = "Scripts" if WINDOWS else "bin"


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return project_from(tmp_path, PROJECT)


def project_from(folder: Path, text: str) -> Project:
    (folder / "pyproject.toml").write_text(text)
    (folder / "constraints.txt").touch()
    return Project.read(folder / "pyproject.toml")


class FakeEnvironment(Environment):
    """An environment that records installations instead of running pip."""

    def __init__(self, folder: Path) -> None:
        self.messages: list[str] = []
        super().__init__(folder, self.messages.append)
        self.installs: list[list[str]] = []

    def create(self) -> None:
        self.python.parent.mkdir(parents=True, exist_ok=True)
        self.python.touch()
        version = "{}.{}.0".format(*sys.version_info[:2])
        (self.folder / "pyvenv.cfg").write_text(f"home = /usr/bin\nversion = {version}\n")

    def install(self, arguments) -> None:
        self.installs.append(list(arguments))


# --- which Python --------------------------------------------------------------------------------


@pytest.mark.parametrize("version", [(3, 7), (3, 8), (3, 10)])
def test_dev_parses_on_a_python_that_is_too_old(version: tuple[int, int]) -> None:
    ast.parse(Path(dev.__file__).read_text(), feature_version=version)


def fake_python(folder: Path, name: str, answer: str, code: int = 0) -> str:
    program = folder / (f"{name}.bat" if WINDOWS else name)
    program.write_text(f"{'@echo off' if WINDOWS else '#!/bin/sh'}\necho {answer}\nexit {code}\n")
    program.chmod(0o755)
    return str(program)


def test_the_newest_python_that_really_runs_is_found(tmp_path: Path) -> None:
    fake_python(tmp_path, "python3.14", "", code=127)  # a shim whose version is not installed
    newest = fake_python(tmp_path, "python3.12", "3 12")
    fake_python(tmp_path, "python3", "3 9")
    assert Path(dev.find_python(str(tmp_path))) == Path(newest)


def test_no_python_is_found_where_all_are_too_old(tmp_path: Path) -> None:
    fake_python(tmp_path, "python3", "3 10")
    assert dev.find_python(str(tmp_path)) is None


# --- what to install -----------------------------------------------------------------------------


def test_groups_are_followed_into_the_groups_they_include(project: Project) -> None:
    assert project.requirements(["dev"]) == ["hypothesis", "pytest", "ruff"]
    assert project.requirements([]) == []


@pytest.mark.parametrize("group", ["absent", "odd"])
def test_a_group_that_cannot_be_installed_is_named(project: Project, group: str) -> None:
    with pytest.raises(SetupError, match=repr(group)):
        project.requirements([group])


def test_extras_are_installed_with_the_project(project: Project) -> None:
    arguments = project.install_arguments(Needs(("test",), ("spark",)))
    assert arguments == ["--editable", f"{environment.ROOT}[spark]", "hypothesis", "pytest"]
    with pytest.raises(SetupError, match=r"'fast'.* it has: spark"):
        project.install_arguments(Needs(extras=("fast",)))


def test_a_changed_lint_rule_installs_nothing_a_changed_dependency_does(tmp_path: Path) -> None:
    before = project_from(tmp_path, PROJECT).digest
    assert project_from(tmp_path, PROJECT + "[tool.ruff]\nline-length = 99\n").digest == before
    assert project_from(tmp_path, PROJECT.replace("pyspark", "pyspark>=4")).digest != before


def test_changed_constraints_trigger_an_install(project, tmp_path):
    (tmp_path / "constraints.txt").write_text("pytest==9.0\n")
    assert Project.read(tmp_path / "pyproject.toml").digest != project.digest


def test_new_version_triggers_an_install(tmp_path):
    text = PROJECT + '[tool.hatch.version]\npath = "version.py"\n'
    (tmp_path / "version.py").write_text('__version__ = "1.0"\n')
    before = project_from(tmp_path, text).digest
    (tmp_path / "version.py").write_text('__version__ = "1.1"\n')
    assert project_from(tmp_path, text).digest != before


def pinned_versions(name, system=None):
    lines = (dev.ROOT / name).read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    return {
        pin.name: Version(str(pin.specifier).removeprefix("=="))
        for pin in pins
        if applies(pin, system)
    }


def applies(requirement, system):
    """Return False for a requirement that `system`, if it is given, does not have."""
    is_conditional = system is not None and "win32" in str(requirement.marker)
    return not is_conditional or requirement.marker.evaluate({"sys_platform": system})


def package_requirements():
    project = tomllib.loads((dev.ROOT / "pyproject.toml").read_text())["project"]
    return chain(project["dependencies"], *project["optional-dependencies"].values())


@pytest.mark.parametrize("name", [environment.CONSTRAINTS, environment.LOWEST_CONSTRAINTS])
def test_constraints_pin_every_dependency_within_its_range(name):
    versions, project = pinned_versions(name), Project.read(dev.ROOT / "pyproject.toml")
    groups = (
        [*project.groups.keys() - {"embedding"}] if name == environment.CONSTRAINTS else ["test"]
    )
    for text in chain(package_requirements(), project.requirements(groups)):
        requirement = Requirement(text)
        assert versions[requirement.name] in requirement.specifier, "run tools/dev.py lock"


def test_embedding_constraints_pin_the_group_and_the_package():
    versions = pinned_versions(environment.EMBEDDING_CONSTRAINTS)
    project = Project.read(dev.ROOT / "pyproject.toml")
    others = {*project.extras["spark"], *project.extras["postgres"], *project.extras["otel"]}
    needed = {*package_requirements()} - others | {*project.requirements(["embedding"])}
    for requirement in map(Requirement, needed):
        assert versions[requirement.name] in requirement.specifier, "run tools/dev.py lock"


@pytest.mark.parametrize("system", ["linux", "win32"])
def test_lowest_constraints_pin_the_lower_bounds(system):
    versions, bounds = pinned_versions(environment.LOWEST_CONSTRAINTS, system), {}
    for requirement in map(Requirement, package_requirements()):
        (bound,) = (Version(s.version) for s in requirement.specifier if s.operator == ">=")
        if applies(requirement, system):
            bounds[requirement.name] = max(bound, bounds.get(requirement.name, bound))
    for name, bound in bounds.items():
        assert versions[name].release[:2] == (bound.major, bound.minor), name


# --- the environment -----------------------------------------------------------------------------


def test_installed_groups_are_reused(tmp_path: Path) -> None:
    env = FakeEnvironment(tmp_path / "env")
    env.prepare(Needs(("dev",)))
    env.prepare(Needs(("dev",)))
    env.prepare(Needs())
    assert len(env.installs) == 1
    env.prepare(Needs(extras=("spark",)))
    assert env.installed() == Needs(("dev",), ("spark",))
    assert any(word.startswith("pytest") for word in env.installs[1])


def test_slow_pyspark_install_is_announced_once(tmp_path: Path) -> None:
    env = FakeEnvironment(tmp_path / "env")
    env.prepare(Needs(("dev",)))
    assert not any("PySpark" in messages for messages in env.messages)
    env.prepare(Needs(("dev",), ("spark",)))
    assert "PySpark" in env.messages.pop()
    env.prepare(Needs(("bench",), ("spark",)))
    assert not any("PySpark" in messages for messages in env.messages)


def test_demo_does_not_install_spark() -> None:
    with_spark = {name for name, command in dev.COMMANDS.items() if "spark" in command.extras}
    assert with_spark == ({"check"} if WINDOWS else {"test", "check"})


def test_two_preparations_at_once_install_once(tmp_path: Path) -> None:
    first, second = FakeEnvironment(tmp_path / "env"), FakeEnvironment(tmp_path / "env")
    inside, waiting = threading.Event(), threading.Event()

    def slow_install(arguments) -> None:
        inside.set()
        assert waiting.wait(30)
        first.installs.append(list(arguments))

    def note_waiting(text: str) -> None:
        second.messages.append(text)
        waiting.set()

    first.install = slow_install
    second.report = note_waiting
    one = threading.Thread(target=first.prepare, args=(Needs(("dev",)),))
    two = threading.Thread(target=second.prepare, args=(Needs(("dev",)),))
    one.start()
    assert inside.wait(30)
    two.start()
    for thread in (one, two):
        thread.join(30)
        assert not thread.is_alive()
    assert (len(first.installs), len(second.installs)) == (1, 0)
    assert "another dev.py is preparing" in second.messages[0]


def test_environment_is_recreated_after_a_move_or_python_change(tmp_path: Path) -> None:
    FakeEnvironment(tmp_path / "env").prepare(Needs())
    (tmp_path / "env").rename(tmp_path / "moved")
    moved = FakeEnvironment(tmp_path / "moved")
    assert not moved.usable()
    moved.prepare(Needs())
    assert moved.usable()
    (moved.folder / "pyvenv.cfg").write_text("home = /usr/bin\nversion_info = 3.8.2.final.0\n")
    assert not moved.usable()


@pytest.mark.parametrize("stamp", ["", "[1]", '{"pyproject": 3, "groups": "dev"}', "\x00"])
def test_a_damaged_stamp_only_means_installing_again(tmp_path: Path, stamp: str) -> None:
    env = FakeEnvironment(tmp_path / "env")
    env.prepare(Needs())
    (env.folder / environment.STAMP).write_text(stamp)
    env.prepare(Needs())
    assert len(env.installs) == 2


def test_a_failed_install_leaves_no_stamp(tmp_path: Path) -> None:
    env = FakeEnvironment(tmp_path / "env")
    env.prepare(Needs())

    def fail(arguments) -> None:
        raise SetupError("pip failed")

    env.install = fail
    with pytest.raises(SetupError):
        env.prepare(Needs(extras=("spark",)))
    assert env.read_stamp() == {}


@pytest.mark.parametrize(("forbidden", "compiles"), [("1", "by pip"), ("", "later")])
def test_pip_compiles_only_if_bytecode_caching_is_disabled(
    tmp_path: Path, monkeypatch, forbidden: str, compiles: str
) -> None:
    ran: list[list[str]] = []

    def run(command: list[str], **_: object) -> int:
        ran.append(command)
        return 0

    monkeypatch.setattr(environment, "run", run)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", forbidden)
    Environment(tmp_path / "env", print).install(["something"])
    assert ("--no-compile" in ran[-1]) is (compiles == "later")


@pytest.mark.parametrize("is_hidden", [False, True])
def test_pythonpath_replaces_a_hidden_pth_file(tmp_path: Path, monkeypatch, is_hidden) -> None:
    packages = tmp_path / "lib" / "python3.13" / "site-packages"
    packages.mkdir(parents=True)
    (packages / "_embedq.pth").write_text("checkout\ntransports")
    monkeypatch.setattr(environment, "is_hidden", lambda _: is_hidden)
    monkeypatch.setenv("PYTHONPATH", "mine")
    paths = Environment(tmp_path, print).variables()["PYTHONPATH"].split(os.pathsep)
    assert paths == (["mine", "checkout", "transports"] if is_hidden else ["mine"])


def test_existing_folder_is_never_cleared(tmp_path: Path) -> None:
    (tmp_path / "work.txt").write_text("mine")
    with pytest.raises(SetupError, match="remove it yourself"):
        Environment(tmp_path, print).create()
    assert (tmp_path / "work.txt").read_text() == "mine"


def test_a_python_without_ensurepip_names_the_missing_package(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sys, "executable", fake_python(tmp_path, "python3", "", code=1))
    with pytest.raises(SetupError, match=r"apt-get install python3\.\d+-venv"):
        Environment(tmp_path / "env", print).create()


# --- the command line ----------------------------------------------------------------------------


@pytest.mark.parametrize("arguments", [["-k", "lease"], ["tests/domain", "-x"], []])
def test_tests_are_spread_over_the_cores(arguments: list[str]) -> None:
    assert dev.pytest_arguments(arguments) == ["-n", "auto", "--dist", "worksteal", *arguments]


@pytest.mark.parametrize("option", ["--all", "--slow", "--remaining"])
def test_slower_tests_get_two_additional_workers(option: str, monkeypatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1}, raising=False)
    assert dev.pytest_arguments(dev.TIERS[option])[:2] == ["-n", "4"]


@pytest.mark.parametrize("word", ["-n0", "--numprocesses=3", "--pdb", "-s", "-pno:xdist"])
def test_explicit_parallelism_and_debug_options_are_respected(word: str) -> None:
    assert dev.pytest_arguments([word]) == [word]


def run_dev(
    script: Path, *arguments: str, cwd: Path | None = None, **variables: str
) -> subprocess.CompletedProcess[str]:
    # The tests themselves may run in an environment that was chosen this way.
    inherited = {key: value for key, value in os.environ.items() if key != "EMBEDQ_VENV"}
    return processes.run(
        [sys.executable, str(script), *arguments],
        cwd=cwd,
        env={**inherited, **variables},
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )


def test_an_unknown_command_is_refused_and_the_known_ones_are_shown() -> None:
    done = run_dev(Path(dev.__file__), "tset")
    assert done.returncode == 2
    assert "'tset'" in done.stderr
    assert all(f"  {name} " in done.stderr for name in dev.COMMANDS)


def empty_environment(folder: Path) -> Environment:
    venv.create(folder, symlinks=not WINDOWS)
    return Environment(folder, print)


@pytest.fixture
def toy_tree(tmp_path: Path) -> Path:
    """A small work tree whose environment counts as prepared."""
    tree = tmp_path / "tree with space"
    (tree / "tools").mkdir(parents=True)
    (tree / "examples").mkdir()
    for module in (dev, environment):
        source = Path(module.__file__ or "")
        (tree / "tools" / source.name).write_text(source.read_text())
    project = project_from(tree, PROJECT)
    env = empty_environment(tree / ".venv")
    env.write_stamp(project, Needs(("bench", "dev"), ("web", "zbus")))
    return tree


def test_the_program_gets_the_arguments_and_gives_the_exit_code(
    toy_tree: Path, tmp_path: Path
) -> None:
    (toy_tree / "examples" / "quickstart.py").write_text(
        "import os, sys; print(sys.argv[1:], os.getcwd(), os.environ['VIRTUAL_ENV']); sys.exit(7)"
    )
    done = run_dev(toy_tree / "tools" / "dev.py", "demo", "-k", "a b", cwd=tmp_path)
    assert done.stdout == f"['-k', 'a b'] {toy_tree} {toy_tree / '.venv'}\n"
    assert (done.returncode, done.stderr) == (7, "")


@windows_only
def test_ctrl_c_is_left_to_the_program_and_a_large_exit_code_is_kept(toy_tree: Path) -> None:
    (toy_tree / "examples" / "quickstart.py").write_text(INTERRUPTED)
    done = processes.run(
        [sys.executable, toy_tree / "tools" / "dev.py", "demo"],
        env={**os.environ, "EMBEDQ_VENV": ".venv"},
        creationflags=subprocess.CREATE_NO_WINDOW,  # a console of its own
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0xC000013A, "interrupted\n", "")


def test_lowest_versions_have_their_own_environment(toy_tree: Path) -> None:
    (toy_tree / environment.LOWEST_CONSTRAINTS).write_text("pytest==9.0\n")
    (toy_tree / "pytest.py").write_text("import sys; print(sys.prefix, *sys.orig_argv[1:])")
    env = empty_environment(toy_tree / ".venv-lowest")
    project = Project.read(toy_tree / "pyproject.toml", environment.LOWEST_CONSTRAINTS)
    env.write_stamp(project, Needs(("test",)))
    done = run_dev(toy_tree / "tools" / "dev.py", "test", "--lowest", "--fast", "-n0")
    program = " ".join([*dev.COMMANDS["test"].program, *dev.TIERS["--fast"]])
    assert done.stdout == f"{env.folder} {program} -n0\n"


def test_a_program_that_is_absent_is_named(toy_tree: Path) -> None:
    done = run_dev(toy_tree / "tools" / "dev.py", "bench")
    assert done.returncode == 1
    assert "tools/benchmarks does not exist" in done.stderr


def test_a_shell_can_enter_the_environment(toy_tree: Path) -> None:
    done = run_dev(toy_tree / "tools" / "dev.py", "shell-env")
    assert done.stdout == f". '{toy_tree.as_posix()}/.venv/{SCRIPTS}/activate'\n"


def test_another_folder_can_be_chosen(toy_tree: Path) -> None:
    (toy_tree / ".venv").rename(toy_tree / ".venv-2")
    env = FakeEnvironment(toy_tree / ".venv-2")
    env.write_stamp(Project.read(toy_tree / "pyproject.toml"), Needs(("dev",)))
    done = run_dev(toy_tree / "tools" / "dev.py", "shell-env", EMBEDQ_VENV=".venv-2")
    assert done.stdout == f". '{toy_tree.as_posix()}/.venv-2/{SCRIPTS}/activate'\n"
