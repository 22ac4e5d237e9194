"""The headers with which a REST request depends on what its caller has read."""

SNAPSHOT_PREFERENCE = "snapshot"
"""With this in its `Prefer` header, a REST request gets `SNAPSHOT_HEADER` in its response."""
SNAPSHOT_HEADER = "X-Scalable-Snapshot"
PRECONDITION_HEADER = "X-Scalable-If-Unchanged"
"""Takes a snapshot. The request conflicts if it would undo a change that was made since."""
OTHERS_SUFFIX = ";others"
"""After the snapshot, this leaves out the changes that the caller has made with the same credentials."""
