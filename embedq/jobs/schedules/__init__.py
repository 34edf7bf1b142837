"""Schedule definitions, the operations on schedules, and the service that enqueues their ticks."""
