"""The pages and actions of the dashboard. Each view takes a `Context` and returns a response."""
