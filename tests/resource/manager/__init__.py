"""Tests of the state machine that holds all resources of a replica."""
