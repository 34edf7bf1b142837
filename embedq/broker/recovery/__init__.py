"""Recovery after a crash, and calls that a client resends."""
