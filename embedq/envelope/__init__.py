"""The parts of a message other than its body: its id, headers and state."""
