"""Fill a local instance like that of a company, to design and try the console at a realistic size."""
