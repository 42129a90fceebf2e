"""Static checks of the project's source code, and the generators of some pages of the manual."""
