"""Generate the parts of the documentation that describe the code."""
