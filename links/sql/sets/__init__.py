"""Follows the job sets of a database until they have ended or are cancelled."""
