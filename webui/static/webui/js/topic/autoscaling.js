/** A topic's autoscaling tab. */
