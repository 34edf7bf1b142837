"""Running a call of a job: dispatch, attempts and the job's context."""
