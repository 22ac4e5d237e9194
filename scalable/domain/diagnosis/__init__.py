"""Problems, their history and their silences. See docs/design/diagnosis.md."""
