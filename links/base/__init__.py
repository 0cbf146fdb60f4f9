"""The mechanisms that are the same for every transport, and on which `links.abc` and the transports are built."""
