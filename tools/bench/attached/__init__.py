"""The parts of the scenarios `attached-clusters` and `classic-topics`."""
