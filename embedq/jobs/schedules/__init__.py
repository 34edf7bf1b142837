"""Schedule definitions, and the service that enqueues their ticks."""
