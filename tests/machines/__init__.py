"""Tests of users' state machines, written in ordinary Python, through restarts and deployments."""
