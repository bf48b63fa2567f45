# The Holdfast image: the Debian package, and the programs that its sources need. docs/containers.md explains how to use it.

FROM docker.io/library/node:24.24.0-trixie-slim AS package
WORKDIR /source
COPY package.json package-lock.json ./
RUN npm ci --ignore-scripts --no-audit --no-fund
COPY . .
RUN npm run release -- --native

FROM docker.io/library/debian:trixie-slim

# Debian has only PostgreSQL 17. The other versions come from the PostgreSQL project's repository.
ARG POSTGRES_VERSIONS="14 15 16 17 18"

# The user has the ID of postgres in the official PostgreSQL image, so that a worker can share a volume with such a server.
# locales-all is needed to restore a database with any collation, and libgomp1 to load FalkorDB's module.
# libnss-wrapper lets initdb run if the container is started with a user who has no account.
RUN groupadd --gid 999 postgres \
 && useradd --uid 999 --gid 999 --create-home --home-dir /var/lib/holdfast postgres \
 && apt-get update \
 && apt-get install --yes --no-install-recommends ca-certificates curl postgresql-common \
 && echo 'create_main_cluster = false' >> /etc/postgresql-common/createcluster.conf \
 && if [ "$POSTGRES_VERSIONS" != 17 ]; then /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y; fi \
 && apt-get install --yes --no-install-recommends \
      $(for version in $POSTGRES_VERSIONS; do echo "postgresql-$version postgresql-$version-cron postgresql-$version-pgvector postgresql-$version-postgis-3"; done) \
      age bind9-dnsutils bubblewrap git gnupg kubectl libgomp1 libnss-wrapper locales-all nats-server openssh-client openssl pgbackrest \
      redis-server redis-tools rocksdb-tools socat sqlite3 tini valkey-server zstd \
 && rm -rf /var/lib/apt/lists/* /etc/ssl/private/ssl-cert-snakeoil.key

COPY --from=docker.io/temporalio/temporal:1.9.1 /usr/local/bin/temporal /usr/local/bin/temporal

# Some versions of Podman reuse a cached RUN step although its mounted files changed. The checksums invalidate that cache.
COPY --from=package /source/release/SHA256SUMS /usr/local/share/holdfast/SHA256SUMS
RUN --mount=type=bind,from=package,source=/source/release,target=/mnt dpkg --install /mnt/holdfast_*.deb

COPY deploy/image/entrypoint.sh /usr/local/bin/holdfast-entrypoint

USER 999:999
WORKDIR /var/lib/holdfast
# Restored instances outlive the process that started them, so an init process must reap them.
ENTRYPOINT ["tini", "--", "holdfast-entrypoint"]
CMD ["up", "--host", "0.0.0.0"]
