"""What a member knows about its cluster: identities, membership, feature levels and downtime."""
