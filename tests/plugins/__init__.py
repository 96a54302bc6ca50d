"""Tests of what the plug-ins have in common, and of the storage for `limits`."""
