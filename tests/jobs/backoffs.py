"""A retry policy for the tests of jobs that wait in a backoff."""

from embedq import RetryPolicy

DAILY = RetryPolicy(3, base="1d", cap="1d", jitter="none")
