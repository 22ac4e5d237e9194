/** The subscriptions page. */
