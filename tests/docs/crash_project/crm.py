"""The reader's own module in docs/limits.md. The tests replace its function."""

upload = None


class TooManyRequests(Exception): ...
