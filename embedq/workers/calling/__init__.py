"""One call of a handler: its arguments, timeout, cancellation and settlement."""
