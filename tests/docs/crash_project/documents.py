"""The reader's own module in docs/long-jobs.md. The tests replace its function."""

write_page = None
