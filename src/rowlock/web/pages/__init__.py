"""The dashboard's views and form handlers, one module for each page."""
