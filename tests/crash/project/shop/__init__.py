"""An application whose handlers must charge for each order once, and record that once."""
