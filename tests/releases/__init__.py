"""Tests of compatibility with earlier releases: their programs, stored data, members and clients."""
