"""Give Spark the input of the nightly reports, store its results, and show them."""
