# A Debian server with real systemd and sshd, but without Python. `systemd_server.py` boots it.
# PostgreSQL is an application, and Pebble is the certificate authority. Neither starts by itself.
ARG BASE_IMAGE=postgres:17
FROM $BASE_IMAGE
# Nothing here needs to survive a power failure.
RUN echo force-unsafe-io > /etc/dpkg/dpkg.cfg.d/unsafe-io \
    && apt-get update -qq \
    && DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends \
        ca-certificates dbus openssh-server pebble procps sudo systemd systemd-sysv >/dev/null
# These units would change the kernel or the consoles, which the container shares with its host.
RUN systemctl mask systemd-sysctl systemd-modules-load systemd-binfmt proc-sys-fs-binfmt_misc.automount getty.target console-getty \
        sys-kernel-debug.mount sys-kernel-tracing.mount sys-kernel-config.mount sys-fs-fuse-connections.mount dev-hugepages.mount \
        systemd-remount-fs fstrim.timer apt-daily.timer apt-daily-upgrade.timer \
    && useradd --create-home --shell /bin/bash admin && useradd --create-home guest \
    && echo 'admin ALL=(ALL) NOPASSWD:ALL' > /etc/sudoers.d/admin
# Unlike an image, a server starts the services that apt installs.
RUN rm -f /usr/sbin/policy-rc.d
ENV container=docker
STOPSIGNAL SIGRTMIN+3
ENTRYPOINT ["sh", "-c", "mount -t cgroup2 none /sys/fs/cgroup || mount -o remount,rw /sys/fs/cgroup; exec /sbin/init"]
