"""Tests of the layer for Django Channels."""
