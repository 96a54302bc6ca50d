"""Builds a release, and records the data that each release stores."""
