"""Mutation testing: disables one condition of the core at a time, and lists those that no quick test misses.

Run it as `make mutants`. The libraries for this job do not fit. mutmut skips properties and other decorated
functions, and cannot drop one operand of a condition. Cosmic Ray starts all tests again for each mutant.
"""
