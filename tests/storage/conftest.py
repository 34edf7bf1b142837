"""Fixtures shared by the storage tests."""

import pytest

from embedq.storage.disk.files import prepare


@pytest.fixture
def db_files(tmp_path):
    return prepare(tmp_path / "shop.db")
