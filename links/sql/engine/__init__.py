"""The algorithms that all SQL databases share. The engine decides; a dialect builds SQL, runs it and classifies errors.

An algorithm is written once, as a coroutine that takes a `Session`. With an async driver it runs in trio. With a
blocking driver it runs in a worker thread and never suspends, so the modules that hold such coroutines must not use
trio. docs/architecture.md has a map of the modules.
"""
