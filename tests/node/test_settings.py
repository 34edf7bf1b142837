"""Precedence and validation of broker settings."""

import os
from pathlib import Path

import pytest

from embedq.errors import InvalidOption
from embedq.node.settings import check_arguments, resolve
from tests.platforms import WINDOWS, needs, require

PROJECT = """
[project]
name = "shop"

[tool.embedq]
path = "var/shop.db"
durability = "normal"
grace = "5s"
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    inner = tmp_path / "src" / "shop"
    inner.mkdir(parents=True)
    return inner


@pytest.fixture
def ann(tmp_path, monkeypatch):
    """The home directory."""
    monkeypatch.setenv("USERPROFILE" if WINDOWS else "HOME", str(tmp_path / "ann"))
    return tmp_path / "ann"


def test_precedence_is_argument_environment_project_default(folder: Path, tmp_path: Path) -> None:
    environment = {"EMBEDQ_DURABILITY": "full", "EMBEDQ_GRACE": "7"}
    found = resolve({"grace": "2m"}, environment, folder)
    assert (found.grace, found.sources["grace"]) == (120, "argument")
    assert (found.durability, found.sources["durability"]) == ("full", "EMBEDQ_DURABILITY")
    assert found.path == str(tmp_path / "var" / "shop.db")
    assert found.sources["path"] == str(tmp_path / "pyproject.toml")
    assert (found.role, found.sources["role"]) == ("auto", "default")
    assert resolve({}, {"EMBEDQ_GRACE": "7"}, folder).grace == 7


def test_every_setting_except_path_has_a_default(tmp_path: Path) -> None:
    found = resolve({"path": "x.db"}, {}, tmp_path)
    assert (found.path, found.durability, found.grace) == ("x.db", "full", 30)
    with pytest.raises(InvalidOption, match="path") as caught:
        resolve({}, {}, tmp_path)
    assert "EMBEDQ_PATH" in str(caught.value)


def test_sidecar_can_be_set_from_every_source(folder: Path, tmp_path: Path) -> None:
    assert resolve({}, {}, folder).sidecar is False
    (tmp_path / "pyproject.toml").write_text(PROJECT + "sidecar = true\n")
    assert resolve({}, {}, folder).sidecar is True
    for word, means in {"1": True, "TRUE": True, "on": True, "0": False, "no": False}.items():
        assert resolve({}, {"EMBEDQ_SIDECAR": word}, folder).sidecar is means
    with pytest.raises(InvalidOption, match=r"EMBEDQ_SIDECAR.*'maybe'"):
        resolve({}, {"EMBEDQ_SIDECAR": "maybe"}, folder)
    with pytest.raises(InvalidOption, match=r"EMBEDQ_SIDECAR.*role='client'"):
        resolve({"role": "client"}, {"EMBEDQ_SIDECAR": "1"}, folder)


def test_redact_can_be_set_from_every_source(folder: Path, tmp_path: Path) -> None:
    assert resolve({}, {}, folder).redact is None
    (tmp_path / "pyproject.toml").write_text(PROJECT + "redact = ['a+', 'b']\n")
    hide = resolve({}, {}, folder).redact
    assert hide is not None
    assert hide("xaab") == "x[hidden][hidden]"
    hide = resolve({}, {"EMBEDQ_REDACT": "x"}, folder).redact
    assert hide is not None
    assert hide("xaab") == "[hidden]aab"
    given = check_arguments({"redact": str.upper})
    assert resolve(given, {"EMBEDQ_REDACT": "x"}, folder).redact is str.upper


def test_missing_project_or_working_directory_gives_defaults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "pyproject.toml").mkdir()
    assert resolve({"path": "x"}, {}, tmp_path).sources["grace"] == "default"
    require("deletion of a working directory")
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    assert resolve({"path": "x"}, {}).sources["grace"] == "default"


@pytest.mark.parametrize(
    "path",
    [
        pytest.param("~no-such-user/shop.db", marks=needs("a password database")),
        "sqlite:///shop.db",
        "Redis://localhost",
    ],
)
def test_unknown_users_and_urls_are_refused(path: str) -> None:
    with pytest.raises(InvalidOption, match=path) as caught:
        check_arguments({"path": path})
    assert caught.value.details["argument"] == "path"


@pytest.mark.parametrize(
    "path",
    [
        "~shop.db",
        "shop~/x.db",
        "a/~/x.db",
        pytest.param("time: 12:30/x.db", marks=needs("colons in file names")),
    ],
)
def test_unusual_file_names_are_accepted(path: str) -> None:
    assert check_arguments({"path": path}) == {"path": path}


@pytest.mark.parametrize("path", ["C:/data/q.db", "c://data/q.db", r"E:\env é\q.db", "D:q.db"])
def test_path_with_a_drive_letter_is_a_file(tmp_path, path):
    settings = resolve({"keys": path}, {"EMBEDQ_PATH": path}, tmp_path)
    assert settings.path == settings.keys == path
    absolute = settings.with_absolute_paths()
    assert absolute.path == absolute.keys == os.path.abspath(path)  # noqa: PTH100


def test_error_names_the_source_of_an_invalid_value(folder: Path, tmp_path: Path) -> None:
    with pytest.raises(InvalidOption, match=r"EMBEDQ_DURABILITY.*'off'"):
        resolve({}, {"EMBEDQ_DURABILITY": "off"}, folder)
    project = tmp_path / "pyproject.toml"
    project.write_text("[tool.embedq]\ndurabilty = 'full'\n")
    with pytest.raises(InvalidOption, match="unknown setting 'durabilty'"):
        resolve({"path": "x"}, {}, folder)
    project.write_text('[tool.embedq]\nredact = ["("]\n')
    with pytest.raises(InvalidOption, match=r"redact in \[tool.embedq\]"):
        resolve({"path": "x"}, {}, folder)
    project.write_text("[tool.embedq]\nrole = 3\n")
    with pytest.raises(InvalidOption, match=r"role in \[tool.embedq\].*3"):
        resolve({"path": "x"}, {}, folder)
    for broken in ("[tool", "tool = 3", "[tool]\nembedq = 3"):
        project.write_text(broken)
        with pytest.raises(InvalidOption, match=r"pyproject\.toml"):
            resolve({"path": "x"}, {}, folder)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("home", ["~", "$HOME", "${HOME}"])
def test_project_file_encodings_and_home_directory(tmp_path, ann, encoding, home):
    text = f'[tool.embedq]\r\npath = "{home}/q.db"\r\nkeys = "{home}"\r\ndurability = "NORMAL"\r\n'
    (tmp_path / "pyproject.toml").write_bytes(text.encode(encoding))
    settings = resolve({}, {}, tmp_path)
    assert (settings.path, settings.keys) == (str(ann / "q.db"), str(ann))
    assert settings.durability == "normal"


def test_environment_values_are_normalized(tmp_path, ann):
    values = {
        "EMBEDQ_PATH": f"~{os.sep}q.db\r",
        "EMBEDQ_DURABILITY": "FULL ",
        "EMBEDQ_GRACE": "1h 30m",
    }
    settings = resolve({}, values, tmp_path)
    assert (settings.path, settings.durability, settings.grace) == (
        str(ann / "q.db"),
        "full",
        5400,
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        pytest.param("a = " + "[" * 5000 + "]" * 5000, "nested", id="nested"),
        pytest.param("#" * (5 << 20), "larger", id="large"),
        ('[tool.embedq]\npath = "$DATA/q.db"', "DATA"),
        ("[tool.embedq]\npath = 3", 'path = "var/app.db"'),
    ],
)
def test_invalid_project_file_is_refused_with_the_cause(tmp_path, text, expected):
    (tmp_path / "pyproject.toml").write_text(text)
    with pytest.raises(InvalidOption, match=expected):
        resolve({}, {}, tmp_path)
