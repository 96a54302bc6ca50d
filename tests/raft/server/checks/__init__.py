"""Tests of state checks and repairs."""
