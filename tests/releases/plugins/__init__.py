"""Tests of plug-ins, cached functions and periodic jobs beside earlier releases."""
