"""Background jobs: function calls with results, schedules and resumable steps."""
