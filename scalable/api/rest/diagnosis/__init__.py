"""The endpoints for problems, their history and their silences."""
