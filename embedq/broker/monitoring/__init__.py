"""Statistics and status of queues, deliveries, consumers and processes."""
