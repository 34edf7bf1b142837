"""Delivery order, and the leasing of messages to consumers."""
