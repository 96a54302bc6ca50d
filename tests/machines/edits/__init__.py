"""Tests of deployments that edit a class."""
