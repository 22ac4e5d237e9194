/** The namespace page. */
