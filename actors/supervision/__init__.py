"""What outlives link sessions: connections, restart limits, the delay timer, and the state of a subscription."""
