# In a clone: docker build -f deploy/container/Dockerfile -t localhost/trmq:0.5.0 .
# Podman and Buildah keep the health check only with `--format docker`.

# Debian builds its Python with PGO. socat forwards ports for ../compose/voters.yaml.
FROM docker.io/library/debian:trixie-slim AS python
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates python3 socat \
    && rm -rf /var/lib/apt/lists/*

# Debian's Rust is too old for the kernel.
FROM docker.io/library/rust:1.100-slim-trixie AS rust

FROM python AS build
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev python3-pip
COPY --from=rust /usr/local/rustup/toolchains /opt/rust
RUN ln -s /opt/rust/*/bin/cargo /opt/rust/*/bin/rustc /usr/local/bin
COPY . /source
ARG EXTRAS=all
# With any SOURCE_DATE_EPOCH, bytecode is checked by a hash. A builder may round file times, and then each start would compile again.
RUN python3 -m venv --without-pip /opt/trmq \
    && SOURCE_DATE_EPOCH=1580601600 TRMQ_BUILD_KERNEL=always pip --python /opt/trmq install --no-cache-dir "/source[$EXTRAS]" \
    && install /source/deploy/container/trmq-* /opt/trmq/bin \
    && install -D -t /opt/trmq/image /source/deploy/container/apache-layout /source/deploy/container/setenv.sh

FROM python
COPY --from=build /opt/trmq /opt/trmq
# A new volume gets the owner of the folder that it covers.
RUN groupadd --gid 10001 trmq \
    && useradd --uid 10001 --gid trmq --home-dir /var/lib/trmq --shell /usr/sbin/nologin trmq \
    && install -d -o trmq -g trmq -m 750 /var/lib/trmq /var/backups/trmq \
    && /opt/trmq/image/apache-layout
# The default folder of each server is in HOME, the volume. The other variables override a configuration file: they let each server listen
# on all addresses, and answer the health check. So trmq's own commands start only with users, or with --no-users.
ENV PATH=/opt/trmq/bin:/usr/local/bin:/usr/bin:/bin \
    HOME=/var/lib/trmq \
    ROCKETMQ_HOME=/home/rocketmq/rocketmq-5.5.1 \
    ROCKETMQ_VERSION=5.5.1 \
    TRMQ_BIND_ADDRESS=0.0.0.0 \
    TRMQ_METRICS_EXPORTER_TYPE=PROM \
    TRMQ_NAMESRV_BIND_ADDRESS=0.0.0.0 \
    TRMQ_NAMESRV_CONTROLLER_BIND_ADDRESS=0.0.0.0 \
    TRMQ_NAMESRV_METRICS_EXPORTER_TYPE=PROM
USER 10001:10001
WORKDIR /var/lib/trmq
VOLUME /var/lib/trmq
EXPOSE 5557 8081 9876 10911
HEALTHCHECK --interval=10s --timeout=10s --start-period=10m CMD ["trmq-ready"]
ENTRYPOINT ["trmq-entry"]
# trmq-entry knows these words, and follows NODE_ROLE in their place.
CMD ["serve", "--broker-name=a", "--grpc-port=8081"]
