"""Does the part of consuming a table that is the same under every claim strategy.

* `polling.PollSchedule` decides when a link polls.
* `claims.ClaimSearch` finds the row that has made a claim fail.
* `set_aside.SetAside` decides when a row that has failed is tried again. The runtime itself repeats the settlement of a
  leased row.
"""
