"""Events, log records and the propagation of context variables."""
