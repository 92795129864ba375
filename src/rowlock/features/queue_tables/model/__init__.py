"""Descriptions of queue tables, and how a program subscribes to them."""
