"""Consumes a table with the lease strategy, which claims a row by writing a lease into it.

`link` claims rows, and `rows` keeps their states. `renewals`, `settler` and `releases` act on them in trio, by
submitting the operations of `claims` and `writes`, which may run in a thread and call a dialect's `store`.

`rows.LeasedRows` owns the state of each leased row. `lost_claims.LostClaims` decides what becomes of a claim whose
reply was lost.
"""
