"""The logs and metrics of handler calls."""
