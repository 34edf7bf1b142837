"""Declaring jobs and their calls: `Job`, names and unique keys."""
