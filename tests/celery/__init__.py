"""Tests of Copycat as Celery's broker, result backend and schedule."""
