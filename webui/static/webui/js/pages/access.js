/** The access page. */
