/** A topic's activity tab. */
