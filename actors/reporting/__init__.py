"""Records what a runtime does, and reports it through the ledger, health and the log."""
