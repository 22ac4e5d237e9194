/** A topic's subscriptions tab. */
