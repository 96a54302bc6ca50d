"""A member's place in its cluster: its membership, access rules, feature levels and downtime."""
