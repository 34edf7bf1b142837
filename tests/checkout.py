"""The location and the packages of the source checkout that is under test."""

from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("embedq", "transports", "pyspark_embedq", "pytest_embedq")
