"""Sample data of every built-in type and plug-in, which each release has written once, and the tests that open it."""
