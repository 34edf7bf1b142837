"""The application API: Broker and Queue, their settings, and the host and client roles."""
