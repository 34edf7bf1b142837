"""The end of a delivery: acknowledgements, retries and dead letters."""
