"""Tests that run only on Windows, or under Wine."""
