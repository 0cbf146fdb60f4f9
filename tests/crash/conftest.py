"""`project` is a user's project, whose tests run in a child process. Many of them have to fail."""

collect_ignore = ["project"]
