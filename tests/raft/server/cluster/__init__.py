"""Tests of identities, membership, feature levels and downtime."""
