"""Publishes messages and calls functions at regular times.

`schedule` and `cron` declare the times, `tick_plans` decides which ticks to publish, and `scheduler` does so. `ticks`
finds those that wait in a queue.
"""
