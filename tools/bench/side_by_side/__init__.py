"""The same work for Scalable Topics and its peers, through their Python clients and REST APIs."""
