"""Long runs that check the delivery guarantees under faults, and that nothing wears out."""
