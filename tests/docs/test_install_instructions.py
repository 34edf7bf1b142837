"""Installation instructions work although embedq is not on PyPI."""

import re
import tomllib

import pytest

from embedq.support.extras import REQUIREMENTS
from tests.docs.markdown import ROOT

BY_NAME = re.compile(r"embedq\[[a-z,]+\](?! @)|(pipx? install|uv add) ['\"]?embedq(?!\S* @)")


@pytest.mark.slow
def test_nothing_installs_embedq_by_name():
    patterns = ["*.md", "docs/**/*.md", "embedq/**/*.py", "transports/**/*.py", "examples/**/*.py"]
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    written = [path for path in paths if "<!-- Generated from" not in path.read_text("utf-8")]
    assert [path for path in written if BY_NAME.search(path.read_text("utf-8"))] == []


def test_hints_have_the_requirements_of_the_extras():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    declared = {each for extra in project["optional-dependencies"].values() for each in extra}
    assert set(REQUIREMENTS.values()) == declared
