"""Tools that work on data directories and backups without a running server.

They `replay` a log, `restore` a backup, and `repair` a cluster from its surviving directories.
"""
