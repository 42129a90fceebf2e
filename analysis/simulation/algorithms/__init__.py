"""The simulator's built-in algorithms.

Their comments and docstrings wrap at 72 columns, so that they fit into the editor of the web page.
"""
