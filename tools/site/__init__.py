"""Builds the manual as a site, and generates its reference pages from the code."""
