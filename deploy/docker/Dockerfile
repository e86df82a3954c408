# From the root of the repository: docker build --tag mesh --file deploy/docker/Dockerfile .

FROM rust:1.100.1-slim-bookworm AS build
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates musl-tools protobuf-compiler libprotobuf-dev \
    && if [ "$(uname -m)" = x86_64 ]; then apt-get install --yes --no-install-recommends libllvmlibc-19-dev; fi
# Use this image's toolchain; rust-toolchain.toml would make rustup download another one.
ENV RUSTUP_TOOLCHAIN=1.100.1
WORKDIR /src
COPY . .
# The commit that `mesh --version` shows; the context has no .git.
ARG MESH_COMMIT
RUN deploy/docker/rootfs /out --release --features etcd,kubernetes

FROM scratch
COPY --from=build /out /
USER 65532:65532
WORKDIR /var/lib/mesh
# The default state directory. Mount a volume there.
ENV STATE_DIRECTORY=/var/lib/mesh
# Agents and other proxies by QUIC, over UDP or WebSocket; health and metrics.
EXPOSE 7443/udp 7443/tcp 7481/tcp
ENTRYPOINT ["/usr/bin/mesh"]
