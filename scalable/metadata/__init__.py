"""The metadata store: database queries that return immutable records.

Callers own the transactions. Locks are held until the transaction ends, and a topic is identified by its
incarnation (primary key).
"""
