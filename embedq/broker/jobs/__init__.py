"""The host's side of jobs and schedules."""
