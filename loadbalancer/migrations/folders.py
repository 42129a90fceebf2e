"""Names what earlier releases have left beside the version folders of processes. No I/O.

Releases up to 1.5.0 also widened a persistent path without a restart, so the running folder may have its own
copy beside the data. That needs no migration, because the next deployment joins the two as for any new path.
"""

OBSOLETE_SUFFIXES = (".dependencies",)
"""Files with these suffixes go with their folder. Only release 1.4.0 has written them."""
