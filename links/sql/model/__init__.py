"""Sessions, schemas, the SQL that all dialects share, and time limits. Nothing here sets policy or uses trio."""
