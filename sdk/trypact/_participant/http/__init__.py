"""Serves a participant as a route of a web application."""
