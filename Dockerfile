# The RaftLock server and command-line client.
#   docker build -t raftlock .
#   docker run -p 127.0.0.1:50051:50051 raftlock

FROM rust:1.100-slim-bookworm AS build
WORKDIR /src
COPY . .
# deploy/release sets this to its profile-optimized binary, which then replaces the build.
ARG PREBUILT=
# Assembles the image: the binary, its shared libraries, /tmp for `raftlock demo`, and an nsswitch.conf that checks /etc/hosts before
# DNS. The much larger build directory is deleted to keep it out of this layer.
RUN if [ -n "$PREBUILT" ]; then install -D "$PREBUILT" target/dist/raftlock; \
    else cargo build --profile dist --locked -p raftlock-cli; fi \
    && for file in $(ldd target/dist/raftlock | grep -o '/[^ ]*'); do install -D "$file" "/image$file"; done \
    && install -D target/dist/raftlock /image/usr/local/bin/raftlock \
    && install -d /image/etc \
    && install -d -m 1777 /image/tmp \
    && echo 'hosts: files dns' > /image/etc/nsswitch.conf \
    && rm -r target

# The licenses of the binary and of its shared libraries. Image scanners identify those libraries by status.d and os-release.
RUN install -D -m 0644 -t /image/usr/share/doc/raftlock LICENSE server/cli/THIRD-PARTY-NOTICES.txt server/cli/sbom.cdx.json \
    && install -D -m 0644 -t /image/usr/share/common-licenses /usr/share/common-licenses/GPL-[23] /usr/share/common-licenses/LGPL-2.1 \
    && install -m 0644 /etc/os-release /image/etc \
    && install -d /image/var/lib/dpkg/status.d \
    && for package in libc6 libgcc-s1; do \
        install -D -m 0644 -t "/image/usr/share/doc/$package" "/usr/share/doc/$package/copyright" \
        && dpkg-query --status "$package" > "/image/var/lib/dpkg/status.d/$package" || exit; \
    done

# The data directory is readable only by its owner.
RUN install -d -m 0700 /data/raftlock

FROM scratch
COPY --from=build /image /
# The UID is fixed, because volumes retain it. A bind-mounted host directory must be owned by this UID.
COPY --from=build --chown=10001:10001 /data /var/lib
# A container's loopback address is unreachable from outside, so the server listens on all interfaces. [::] accepts both
# IPv6 and IPv4, and falls back to 0.0.0.0 on a host without IPv6.
ENV PATH=/usr/local/bin \
    RAFTLOCK_LISTEN=[::]:50051 \
    RAFTLOCK_PEER_LISTEN=[::]:50052 \
    RAFTLOCK_HTTP_LISTEN=[::]:50053 \
    RAFTLOCK_DATA_DIR=/var/lib/raftlock
# Numeric, so that an orchestrator can verify that the user is not root.
USER 10001:10001
# Must come after the directory's owner is set, because a new volume starts as a copy of the directory.
VOLUME /var/lib/raftlock
# Client port, peer port, and HTTP port (probes and metrics).
EXPOSE 50051 50052 50053
HEALTHCHECK --interval=5s --timeout=6s --start-period=30s \
    CMD ["raftlock", "health", "--endpoints", "127.0.0.1:50051"]
ENTRYPOINT ["raftlock"]
# By default there is no TLS, so only the network restricts access. For mTLS, run plain `serve` and set RAFTLOCK_TLS to a certificate directory.
CMD ["serve", "--insecure"]
