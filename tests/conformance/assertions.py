"""Enable pytest's assertion rewriting for the modules of the conformance suites."""

from pathlib import Path

import pytest

_NAMES = {path.stem for path in Path(__file__).parent.glob("*.py")} - {"assertions"}

pytest.register_assert_rewrite(*(f"tests.conformance.{name}" for name in sorted(_NAMES)))
