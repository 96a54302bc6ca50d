"""Tests of Copycat as Django's cache and session engine."""
