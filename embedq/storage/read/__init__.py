"""Read-only queries, which work with or without a running host."""
