"""Batches: calls that are enqueued together and have one handle."""
