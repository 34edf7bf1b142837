"""The shared-memory record of which prefetched deliveries have started and finished."""
