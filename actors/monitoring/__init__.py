"""Instruments for `open_runtime(instruments=...)`. Each has its own module, because they need different extras."""
