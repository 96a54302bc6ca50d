"""Tools that build a release, and that archive the data written by each release for compatibility tests."""
