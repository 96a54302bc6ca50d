"""Tests of the code that several threads use. They pass on every Python, but most can fail only without the GIL."""
