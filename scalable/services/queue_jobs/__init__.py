"""List the jobs of a queue, and let an operator change them."""
