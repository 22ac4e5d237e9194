/** The cluster page. */
