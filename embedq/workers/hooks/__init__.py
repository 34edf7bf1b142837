"""The application's hooks for worker start, worker stop and each handler call."""
