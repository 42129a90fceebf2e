"""How the server and the command line tell each other their releases."""

RELEASE_HEADER = "X-LB-Release"
"""The header with the sender's version. It is in each response of the admin API, and in each request of the
command line. Releases before 2.0 send it in neither.
"""
