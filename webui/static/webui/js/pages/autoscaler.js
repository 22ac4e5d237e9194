/** The autoscaler page. */
