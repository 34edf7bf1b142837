"""Message storage in SQLite: the `Store` interface, group commit, locking and recovery tools."""
