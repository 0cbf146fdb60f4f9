"""The outbox, which sends a message after the application's transaction has committed. Begin with `outbox.py`."""
