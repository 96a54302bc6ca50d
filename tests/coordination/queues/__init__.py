"""Tests of DistributedQueue."""
