"""The parts of an `AmqpSource`: its link, its retries and delays, and what it learns about its queue."""
