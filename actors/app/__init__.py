"""`App`, a thin layer that builds subscriptions, schedules and a runtime from jobs."""
