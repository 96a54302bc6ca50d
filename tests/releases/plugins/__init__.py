"""Tests of plug-ins, cached functions and periodic jobs beside the previous release."""
