"""Plan and read ranges of offsets over REST, for Spark and Beam. See docs/design/connectors.md."""
