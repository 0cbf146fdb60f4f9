"""The helpers on which the transport interface and the transports are built. None of them knows a transport."""
