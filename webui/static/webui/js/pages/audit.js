/** The audit page. */
