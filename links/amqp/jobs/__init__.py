"""Carries an app's jobs on an AMQP broker, with their due times and priorities."""
