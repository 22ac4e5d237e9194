"""Authentication, authorization, tenants and tokens."""
