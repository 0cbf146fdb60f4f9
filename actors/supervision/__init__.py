"""Starts, restarts and stops the connections and links of a runtime.

`startup` holds deliveries back until every link is attached. `supervisor` decides what follows a failure, and
`connection` applies that to a broker's connection. `drain` has the state of a graceful shutdown.
"""
