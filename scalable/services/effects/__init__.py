"""What a change would delete or block. See docs/design/effects.md."""
