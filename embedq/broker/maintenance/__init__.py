"""Periodic maintenance, and the expiry and removal of messages."""
