"""The inbox, which makes a handler's writes take effect once per message. Begin with `inbox.py`."""
