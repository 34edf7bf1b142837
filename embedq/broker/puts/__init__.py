"""Storing messages: single and batched puts, debouncing, staged writes and outbox rows."""
