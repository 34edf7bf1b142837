"""The stored logs of jobs: how workers capture and send them, and how they are shown."""
