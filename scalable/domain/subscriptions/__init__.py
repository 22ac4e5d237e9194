"""Consumer assignment, segment ownership, backlogs and checkpoints."""
