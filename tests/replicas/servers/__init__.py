"""One application in four languages, for the table of real application servers.

- `/upload?NAME` reads the body, and responds with its size. The file NAME in the folder `$JOURNAL` is empty
  while the application reads. Afterwards it holds that size, or `error`.
- `/early` responds with 403, and reads no body.
- `/download` sends 16 MB.
- `/stream?NAME` sends one event, and a second one once the file NAME exists.
- Any other path responds with `ok`.
"""
