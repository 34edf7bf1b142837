"""Queues and consumer groups: their declaration, positions and removal."""
