"""Queue tables in a SQLite file.

All waiting operations run in one transaction, without savepoints. If any of them fails, that transaction is rolled
back, and they run again in separate transactions, as on a server.
"""
