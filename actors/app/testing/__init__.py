"""Runs an app inside a user's test, for `App.testing`.

`harness` starts and stops the app, and `tested_app` is what the test gets. `crash` repeats the test for each point at
which a worker could die.
"""
