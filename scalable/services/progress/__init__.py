"""Translate between the offsets of this installation and progress, which is valid on its peers too."""
