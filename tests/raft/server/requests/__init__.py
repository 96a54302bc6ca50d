"""Tests of how a member serves clients."""
