"""Opens and watches the gRPC channel of a Pub/Sub broker, and makes the calls on it."""
