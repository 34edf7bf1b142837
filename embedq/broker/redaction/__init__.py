"""Hiding secrets in errors, arguments and bodies."""
