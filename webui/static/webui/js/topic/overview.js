/** A topic's overview tab. */
