"""Targets with three nodes that replicate synchronously. See docs/guides/production/high-availability.md.

cluster.py    the faults, which all share      node.py       one server's processes
router.py     one address for the primary      patroni.py, galera.py, group_replication.py
"""
