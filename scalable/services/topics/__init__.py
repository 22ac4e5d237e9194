"""Topic and namespace lifecycle and watches."""
