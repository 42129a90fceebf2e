"""What earlier releases have stored, as the data in `tests/frozen`.

documents   reads and writes that data, with placeholders for whatever belongs to one machine
scenario    the services that each release runs before it is frozen
view        describes a running server as its users see it
process     freezes and thaws a state directory
backups     freezes and thaws a backup file
freeze      the command that adds a release
"""
