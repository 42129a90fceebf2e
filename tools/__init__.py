"""Static checks of the source code, mutation testing, and the generators of some pages of the manual."""
