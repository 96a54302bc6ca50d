"""Tests of the parts of FunctionCache."""
