/** The watch page. */
