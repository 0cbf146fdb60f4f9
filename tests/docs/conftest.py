"""The tests in `crash_project` need the manual's code beside them, and run in a child process."""

collect_ignore = ["crash_project"]
