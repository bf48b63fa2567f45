# The servers of the tests in containers. Like a user's database image, it has neither Holdfast nor Node.
FROM docker.io/library/debian:trixie-slim
RUN groupadd --gid 999 postgres \
 && useradd --uid 999 --gid 999 postgres \
 && apt-get update \
 && apt-get install --yes --no-install-recommends postgresql-common \
 && echo 'create_main_cluster = false' >> /etc/postgresql-common/createcluster.conf \
 && apt-get install --yes --no-install-recommends pgbackrest postgresql-17 redis-server tini \
 && install --directory --owner postgres --mode 700 /var/lib/postgresql/data \
 && rm -rf /var/lib/apt/lists/* /usr/local/bin/node
COPY --from=docker.io/chrislusf/seaweedfs:4.18 /usr/bin/weed /usr/bin/weed
COPY start-postgres.sh /usr/local/bin/start-postgres
ENV PATH=/tmp/bin:/usr/lib/postgresql/17/bin:/usr/local/bin:/usr/bin PGDATA=/var/lib/postgresql/data
USER 999:999
STOPSIGNAL SIGINT
ENTRYPOINT ["tini", "--"]
CMD ["start-postgres"]
