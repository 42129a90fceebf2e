"""Recognizes valid values that were probably written for another tool. No I/O.

A value type names its functions in `Lint` traits, and `loader.value_notices` calls them. Those that find an
error are called by `ineffective_controls`. Each returns the end of a message, or an empty string.

The modules, in reading order:

- `placeholders`: references to variables, which nothing expands.
- `paths`: patterns and lists in URLs and in the paths of files.
- `headers`: operators, patterns, quotes and lists in headers.
- `names`: keywords in the place of a name or an address.
- `entries`: the settings of other tools among labels and variables.
- `numbers`: numbers in another unit.
"""
