# A Debian server with real systemd and sshd, but without Python. `systemd_server.py` boots it.
FROM debian:trixie-slim
# Pebble is the certificate authority, and PostgreSQL is an application. Neither starts by itself.
RUN mkdir /etc/postgresql-common && echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.conf \
    && apt-get update -qq \
    && DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends \
        ca-certificates dbus openssh-server pebble postgresql procps sudo systemd systemd-sysv >/dev/null
# These units would change the kernel or the consoles, which the container shares with its host.
RUN systemctl mask systemd-sysctl systemd-modules-load systemd-binfmt proc-sys-fs-binfmt_misc.automount getty.target console-getty \
        sys-kernel-debug.mount sys-kernel-tracing.mount sys-kernel-config.mount sys-fs-fuse-connections.mount dev-hugepages.mount \
        systemd-remount-fs fstrim.timer apt-daily.timer apt-daily-upgrade.timer \
    && useradd --create-home --shell /bin/bash admin && useradd --create-home guest \
    && echo 'admin ALL=(ALL) NOPASSWD:ALL' > /etc/sudoers.d/admin
# Unlike an image, a server starts the services that apt installs. Nothing here needs to survive a power failure.
RUN rm -f /usr/sbin/policy-rc.d && echo force-unsafe-io > /etc/dpkg/dpkg.cfg.d/unsafe-io
ENV container=docker
STOPSIGNAL SIGRTMIN+3
CMD ["sh", "-c", "mount -t cgroup2 none /sys/fs/cgroup || mount -o remount,rw /sys/fs/cgroup; exec /sbin/init"]
