"""Builds the site of docs/ (`make docs`). reference.py generates pages from the code, and site.py builds the site."""
