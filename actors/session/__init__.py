"""What lives for one link session, from attach to detach: the link actor, its workers and their helpers."""
