"""Job sets in a database: reading whether they have ended, waking their closing jobs, and cancelling them."""
