"""What each endpoint of a cluster answers the same user, as a table."""
