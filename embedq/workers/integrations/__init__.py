"""What Django and Sentry need in a worker."""
