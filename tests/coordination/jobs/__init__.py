"""Tests of users' functions that run as jobs."""
