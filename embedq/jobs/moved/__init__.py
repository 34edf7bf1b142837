"""Aliases for the modules that release 0.4.0 had directly in `embedq.jobs`."""
