"""What records a runtime's work and reports on it: the ledger's writer, health and the waiters."""
