"""Holds the messages of a `PubSubSource` from their arrival until they are settled."""
