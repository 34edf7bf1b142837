"""The start and stop of a broker, and waiting for its queues."""
