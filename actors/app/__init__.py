"""Turns what an application declares in an `App` into subscriptions, schedules and a runtime."""
