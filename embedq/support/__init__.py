"""Internal building blocks that do not depend on queues: text, sizes, locks and imports."""
