/** A topic's segments tab. */
