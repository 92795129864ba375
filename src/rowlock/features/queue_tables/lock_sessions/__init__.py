"""Claim and settle records on the connections that hold their locks."""
