"""TCP options that some builds of Python do not define."""

TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT, TCP_NOTSENT_LOWAT = 4, 5, 6, 25  # linux/tcp.h
