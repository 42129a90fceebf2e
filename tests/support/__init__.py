"""The code that tests share. `tests/README.md` lists the most useful modules."""
