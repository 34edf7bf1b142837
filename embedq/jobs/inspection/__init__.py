"""What `Jobs`, the command line and the dashboard display and do about stored jobs."""
