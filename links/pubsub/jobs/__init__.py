"""Carries an app's jobs on Pub/Sub, with their attempts and delays. `settlement.pubsub_jobs` has the design."""
