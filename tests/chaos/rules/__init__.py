"""The rules, a module for each topic. They import nothing of Rowlock, only the standard library.

A rule judges by what the producers and handlers have logged. Rowlock's columns say what happened, never what was right.
It yields a `case` for each thing that it examines. A slow machine must not violate it: where a rule has a time limit,
it asks `History.causes` first.
"""
