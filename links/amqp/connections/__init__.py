"""Opens and watches the connection of an AMQP broker, and shares it among sources and publishers."""
