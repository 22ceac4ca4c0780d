# Builds an image that contains only Cinderblock's programs and the certificates of public CAs.
#
#   docker build -f deploy/Dockerfile -t cinderblock:dev .
#       compiles the programs in a build image from a registry
#   docker build -f deploy/Dockerfile --target prebuilt -t cinderblock:dev .
#       copies statically linked programs from deploy/dist/; needs no registry
#   docker build -f deploy/Dockerfile --target node -t cinderblock-node:dev .
#       adds the programs of deploy/dist/ to Debian, with the tools that the CSI driver runs
#
# Works with BuildKit and the classic builder. The classic builder builds every stage above its
# target, so the stages that need no registry come first.
#
# The image has one binary. The other programs are links to it, and the name selects the program.

FROM scratch AS base
LABEL org.opencontainers.image.title="Cinderblock" \
      org.opencontainers.image.description="Replicated block storage over NBD" \
      org.opencontainers.image.licenses="Apache-2.0"
# The user below owns this directory, and thus any new named volume mounted there. A VOLUME
# instruction would create an anonymous volume even for containers that store nothing. The directory
# is empty in the build context; see .dockerignore.
COPY --chown=10001:10001 deploy/empty/ /data/
ENV PATH=/bin NBD_DATA_DIR=/data
# The id is numeric because there is no /etc/passwd. Kubernetes can then verify that it is not root.
USER 10001:10001
WORKDIR /
EXPOSE 10809 7400 8080
CMD ["nbdctl", "--help"]

FROM base AS prebuilt
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
# Backups to S3 need the public CAs. `cargo xtask dist` puts ca-certificates.crt into this directory.
COPY deploy/certs/ /etc/ssl/certs/
COPY deploy/dist/ /bin/

# A newer mkfs would enable features that the kernels of some machines cannot mount.
FROM debian:bookworm-slim AS node
RUN apt-get update \
 && apt-get install --yes --no-install-recommends \
      ca-certificates cryptsetup-bin e2fsprogs kmod mount xfsprogs \
 && rm -rf /var/lib/apt/lists/*
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.title="Cinderblock CSI driver" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
COPY deploy/dist/ /usr/local/bin/
CMD ["nbdctl", "service", "nbd-csi", "--help"]

FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
# Link statically, so that the image needs no libc. Without an explicit target, the flag would also
# apply to build scripts and procedural macros, which must be linked dynamically.
ENV RUSTFLAGS="-C target-feature=+crt-static"
# Link-time optimization would delay the first start by minutes. The packages use the value "fat".
ARG LTO=false
ENV CARGO_PROFILE_DIST_LTO="${LTO}"
# The build context has no .git, so `nbdctl --version` gets the commit from this argument.
ARG REVISION=
ENV CINDERBLOCK_COMMIT="${REVISION}"
RUN target="$(rustc -vV | sed -n 's/^host: //p')" \
 && cargo build --locked --profile dist --package nbdctl --target "$target" \
 && mkdir /dist && cp "target/$target/dist/nbdctl" /dist/ \
 && for name in nbd-replica nbd-lb nbd-control; do ln -s nbdctl "/dist/$name"; done

FROM base AS compiled
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /dist/ /bin/
