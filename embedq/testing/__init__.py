"""Tools for testing applications that use embedq. They do not depend on pytest."""

from embedq.testing.consumer import Attempt, Crash
from embedq.testing.isolation import temporary_databases
from embedq.testing.sandbox import Sandbox

__all__ = ["Attempt", "Crash", "Sandbox", "temporary_databases"]
