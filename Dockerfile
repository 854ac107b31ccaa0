# Builds the container image. docs/operations/containers.md explains how to run it.
#
#   docker build --tag raft-kv .

# The runtime image needs libgcc, and a glibc that is at least as new as in the build image.
ARG BUILD_IMAGE=docker.io/library/rust:1-trixie
ARG RUNTIME_IMAGE=gcr.io/distroless/cc-debian13

FROM ${BUILD_IMAGE} AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --bins --package=raft-kv --package=raft-cli \
      --no-default-features --features=raft-kv/server --features=tls,etcd,man \
    && mkdir /data

FROM ${RUNTIME_IMAGE}
COPY --from=build /source/target/release/raft-kv /source/target/release/raft-cli /usr/bin/
COPY --from=build --chown=65532:65532 /data /data

# Keep these settings equal to xtask/src/package/image.rs.
USER 65532:65532
# A backup in a pipe needs a temporary file, and only the volume can be written.
ENV PATH=/usr/bin RAFT_KV_DATA_DIR=/data/node TMPDIR=/data
VOLUME /data
EXPOSE 7101
ENTRYPOINT ["/usr/bin/raft-kv"]
CMD ["serve"]
