"""REST views, grouped by resource."""
