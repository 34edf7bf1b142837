"""Reading and writing whole databases, for `embedq copy`."""
