# The image for the Helm chart. Build it from the repository's root:
#   docker build -f packaging/Dockerfile -t REGISTRY/heliofs:VERSION .

FROM rust:1.100-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends clang libclang-dev
WORKDIR /source
COPY . .
# The commit that `heliofs version` reports, because the copy has no Git repository.
ARG HELIOFS_COMMIT
RUN cargo build --release --locked -p heliofs

# Mounts run a newer image's program in an older image's container until their node is drained, so
# a change of this base makes them keep the earlier program for that long.
FROM debian:bookworm-slim
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates libstdc++6 \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /source/target/release/heliofs /usr/local/bin/heliofs
COPY LICENSE /usr/share/doc/heliofs/LICENSE
USER 65532:65532
ENTRYPOINT ["heliofs"]
