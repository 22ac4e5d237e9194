/** A topic's topology tab. */
