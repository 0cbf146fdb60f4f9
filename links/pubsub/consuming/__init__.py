"""The parts of a `PubSubSource`: its link, which receives messages, keeps their leases and acknowledges them."""
