"""Register peers, choose the topics to replicate, and watch their backlogs."""
