/** The overview page. */
