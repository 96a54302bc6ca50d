"""What the tests of several packages share. CONTRIBUTING.md says which cluster suits which test."""
