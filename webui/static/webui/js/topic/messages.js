/** A topic's messages tab. */
