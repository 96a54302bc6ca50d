"""Tests of `copycat server`."""
