"""The outbox: enqueueing in a transaction of the application's database. See docs/outbox.md."""
