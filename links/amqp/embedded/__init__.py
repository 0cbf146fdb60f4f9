"""`EmbeddedBroker`, an in-process AMQP 1.0 broker for tests and examples."""
