"""The connector's former import paths, which existing jobs use. It is now `scalable.spark`."""
