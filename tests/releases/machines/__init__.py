"""Tests that state machines behave alike in earlier releases and in this one."""
