"""General-purpose utilities that do not depend on load balancing.

The modules, in reading order:

- `shutdown`: signal handling and graceful shutdown deadlines.
- `leftover_threads`: keeps a user's thread from blocking the exit.
- `subscribers`: delivers an event to handlers that come and go.
- `tasks`: supervised background tasks, whose failures cannot go unnoticed.
- `fifo_lock`: a read/write lock that is granted in order of arrival.
- `time_slicing`: limits the time that background tasks take per event loop iteration.
- `libc`: tunes malloc, and calls functions that some builds of Python lack.
- `gc_tuning`: schedules garbage collection to keep its pauses short.
- `lazy_imports`: libraries that are imported when they are first used.
- `backoff`: exponential backoff.
- `clock_and_random`: clocks and random sources, which a simulation can replace.
- `private_files`: atomic writes of files that contain secrets.
- `pip_settings`: reads the indexes that pip is configured to use.
- `processes`: tells whether another process is running.
- `waiting`: waits for the first of several events.
- `printable`: escapes untrusted text for a terminal.
- `urls`: formats the URLs that users are shown.
- `capabilities`: keeps children from inheriting Linux capabilities.
- `systemd`: talks to the service manager.
- `interfaces`: completes an object that implements only a part of an interface.
"""
