"""Mutation testing: checks that the tests of a package notice small changes to it."""
