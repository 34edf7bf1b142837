"""The migrations of the outbox tables."""
