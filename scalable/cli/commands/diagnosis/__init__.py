"""The commands for problems, their history and their silences."""
