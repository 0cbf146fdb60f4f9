"""Shows a runtime to the outside, through metrics, traces and the status page.

These are the instruments for `open_runtime(instruments=...)`. Each has its own module, because they need different
extras.
"""
