"""Notify other systems when a problem starts or ends.

Each diagnosis compares the current problems with those that a webhook has been told about, instead of
forwarding changes. A webhook that is new, was muted or had a full queue thus needs no special code, and every
announced start gets its end.

A webhook's full name begins with its owner, a tenant or namespace, unless it is a superuser's. The owner
never changes, and contains the scope. Deleting a scope therefore also deletes the webhooks that it owns.
Names are unique per owner, so that a conflict reveals nothing about another team.

A webhook's URL can itself be a credential, and an exception's text could quote it. Delivery errors are
therefore fixed sentences.
"""
