"""Deployments of edited classes to real programs and services, with the signals of their process managers."""
