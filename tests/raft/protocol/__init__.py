"""Tests of messages, entries and their bytes."""
