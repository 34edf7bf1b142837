"""Waiting for outstanding work, and detecting waits that cannot end."""
