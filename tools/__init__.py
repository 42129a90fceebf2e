"""Static checks of the project's source code, and a generator."""
