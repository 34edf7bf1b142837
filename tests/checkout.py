"""The location of the source checkout that is under test."""

from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
