/** The operations page. */
