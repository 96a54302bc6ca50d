"""Tests of real processes that share a directory."""
