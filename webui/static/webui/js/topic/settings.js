/** A topic's settings tab. */
