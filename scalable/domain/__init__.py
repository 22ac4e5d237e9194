"""Pure domain logic for scalable topics, with no I/O, clock or randomness."""
