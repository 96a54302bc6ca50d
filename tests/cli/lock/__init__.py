"""Tests of `copycat lock`, and of the commands that list and release locks."""
